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

Terms
-----

The glossary in the documentation has the terms that users meet, such as node, claim, lease and lane. Each subpackage
lists its own terms.

- The *engine* is the part of a worker's node that decides which messages to claim and where to run them.
- A *lease owner* is one open broker object that claims messages, usually that of a worker's node.
- A *receipt* identifies one claim of a message. It is *stale* if the node has lost that claim, for example because its
  lease has ended.
- To *settle* a message is to end its claim with a *verdict*, which says what becomes of it: `Ack` removes it, `Requeue`
  returns it to its queue, and `Bury` makes it a dead letter.
- A *job* is a message that the node has claimed and not yet settled. It is *plain* if it uses no feature that needs
  special handling, so that it can take a shorter path. It is *isolated* if it must run in a child of its own, because
  it may have crashed a process that ran several jobs.
- A busy child may have further jobs in a queue. To *recall* those is to ask the child to return them.
- A worker with several pools *searches* a queue when it claims and requeues the messages of a full pool, to find those
  for a pool that has room.
- The *slot table* is the shared memory in which the children record their running jobs (`_core/pools/slot_table.py`).
- To *seal* a stored value is to sign or encrypt it together with its *purpose*, a tuple that says what the value is
  for, such as ``("chord result", group_id)``. Without a key, nobody can change the value or move it elsewhere in the
  store (`_core/wire/sealing.py`).
"""
