"""The headers and properties that Celeriac adds to a message, with one module for each purpose.

A feature may need a header or a property on a message, a *mark*, that the engine or a store can read. The lower layers
cannot import `_features/`, so such marks are defined here, for example in `durable.py` and `equal_calls.py`. Others
belong to the engine itself, such as the count of starts in `attempts.py`, that of snoozes in `snoozes.py`, and the
ancestors of a message in `cancel_scope.py`.

Terms
-----

- The *ancestors* of a message are the calls in whose name it runs, and whose revocation ends it: its workflow, a task
  that it replaces, or a durable task that has called it.
- A replaced task is *watched* if other calls wait for the end of its replacement.
- A *branch* of a durable run is a thread or an asyncio task that makes durable calls. The body is the first.
- A *continuation* is a message that runs a durable task again after a wait, with the same id. Its *ticket* is the id of
  the wait that it may end.
- The *timer* is the continuation that is sent with a delay when a wait begins. A *wakeup* is one without a delay, from
  whoever ends the wait earlier.
- The *caller* of a task that `durable.call` has sent is the durable task that waits for it.
- A *grant* is a value in the state store that gives one failed message its retries again. With it, the task begins a
  new *round* of retries.
- A *tick* is one due time of a periodic task with all its retries, or one call that the HTTP gateway sends. Each
  sending of it is a *copy*.
"""
