"""What describes a broker or a result store, besides the base classes in `ports/`.

`urls.py` and `tls.py` read how to reach a store, and `facts.py` has the capabilities that its adapter declares.
`entities.py` has queues and exchanges, and `requirements.py` what an app needs from the administrator of its broker.

The others describe what is stored: kept failures in `failures.py`, large bodies in `blobs.py`, and the keys of the
state store in `state_keys.py`. `best_effort.py` marks the writes that may fail, and `alarms.py` the requests that
must not wait for a server that accepts no messages.

Terms
-----

- As in AMQP, a message is published to an *exchange* with a *routing key*, and a *binding* tells the exchange which of
  its messages to copy to a queue.
- A *family* consists of all keys of the state store with one prefix. Keys are *lasting* if nobody would write them
  again if they were lost.
- Apps with different brokers can share a state store. The *identity* of a broker is the name by which the store knows
  it, and its *scope* has the keys that are kept apart for it.
- A *marker* is a value in a broker by which the state store recognizes that broker.
"""
