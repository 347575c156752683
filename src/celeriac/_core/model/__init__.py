"""The immutable values, the errors and the ports that all other packages share.

Senders, workers and adapters exchange messages and results, but must not import each other. The types that they
exchange are therefore defined here. Of Celeriac, this package imports only `_core/system/`.

Read `message.py` first, which has messages, deliveries, settlements and result records. `errors.py` has all exceptions,
and `states.py` the states of a task. The rest is grouped by subject:

- `ports/` has the base classes that adapters implement, and `stores/` the values that describe a store.
- `calls/` has a call and its options, and `workflows/` has chains, groups and chords.
- `marks/` has the headers and properties that Celeriac adds to a message.
- `runs/` has the request of a running task, and the outcome of its run.
- `times/` has clocks and timestamps.
- `advice/` has the texts that tell a user what to do next.
"""
