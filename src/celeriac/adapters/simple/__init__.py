"""The base classes from which the brokers of the further systems in `adapters/extra/` are built.

Written directly against the ports, each broker would repeat the same rules for delays, counters and dead letters.
`SimpleBroker` (`broker.py`) implements those rules once, and an adapter supplies only a few operations, such as
sending, receiving and acknowledging (ADR 16). What a queue cannot hold goes to the state store (`stateful_broker.py`).

Read `queues.py` first, which declares those operations, and then `broker.py`. Three subclasses serve particular kinds
of system:

- `DocumentBroker` (`documents.py`) is for stores that have no queues, but can change one entry atomically.
- `LongPollBroker` (`long_polls.py`) is for servers that can hold a request until a message arrives.
- `ConnectionBroker` (`connection_broker.py`) is for servers that hold a claimed message while a connection lasts.

Modules such as `http.py`, `aws.py` and `azure_clients.py` have the clients that several brokers and result stores
share.
"""
