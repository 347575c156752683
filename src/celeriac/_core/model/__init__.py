"""The immutable values, the errors and the ports that all other packages share.

Senders, workers and adapters exchange messages and results, but must not import each other. The types that they
exchange are therefore defined here. Of Celeriac, this package imports only `_core/system/`.

Read `message.py` first, which has messages, deliveries, settlements and result records. `ports/` has the base classes
that adapters implement, and `facts.py` the capabilities that they declare. `call.py` has a call before it is encoded
and after it is decoded, and `errors.py` has all exceptions.

A feature may need a mark on a message that the engine or a store can read. Such marks are defined here too, for example
in `durable.py` and `equal_calls.py`, because the lower layers cannot import `_features/`.
"""
