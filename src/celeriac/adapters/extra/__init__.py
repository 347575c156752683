"""The 28 further systems: the brokers and result stores beyond the five main stores.

A project may already depend on a system such as Amazon SQS, Kafka or MongoDB. Each has one module or package here,
which is imported only if a URL names it. `adapters/table.py` lists them with their URL schemes and the extras that
install their drivers.

The brokers are subclasses of `SimpleBroker` (`adapters/simple/broker.py`), and the result stores are subclasses of
`KeyValueBackend` or `AtomicKeyValueBackend` (`adapters/base/key_value.py`). They contain only what is particular to
their system (docs/design/other-systems.md). Read `ironmq.py` first for a short broker, and `s3.py` for a short result store.

The exception is `remote/`. ZeroMQ and Pyro store nothing themselves, so they only carry requests to the SQLite store of
``celeriac serve``.
"""
