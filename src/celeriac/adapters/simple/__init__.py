"""The base classes from which the brokers of the further systems in `adapters/extra/` are built.

Written directly against the ports, each broker would repeat the same rules for delays, counters and dead letters.
`SimpleBroker` (`broker.py`) implements those rules once, and an adapter supplies only a few operations, such as
sending, receiving and acknowledging (docs/design/other-systems.md). What a queue cannot hold goes to the state store: revocations,
pauses, failures and broadcasts.

- The *system* is the queueing service, such as SQS, and the *queue hooks* are the operations that its adapter supplies.
- A *source queue* is a queue of the system. It has the name of the app's queue, except that with ``priority_queues``
  there are three: ``NAME.high``, ``NAME`` and ``NAME.low``.
- A message is *received* when this process claims it from the system, and *delivered* when `take` passes it to the
  worker. In between it is undelivered, usually because it is not due and the system cannot delay it.
- A *handle* is the value by which the hooks identify one claim of a message.
- A message is requeued either as a copy, which replaces it and can have new counters, or unchanged, in which case the
  system counts its next receive.

Read `queues.py` first, which declares the hooks, and then `broker.py`. Three subclasses serve particular kinds of
system:

- `DocumentBroker` (`documents.py`) is for stores that have no queues, but can change one entry atomically.
- `LongPollBroker` (`long_polls.py`) is for servers that can hold a request until a message arrives.
- `ConnectionBroker` (`connection_broker.py`) is for servers that hold a claimed message while a connection lasts.

Modules such as `http.py`, `aws.py` and `azure_clients.py` have the clients that several brokers and result stores
share.
"""
