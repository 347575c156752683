"""The runs of durable tasks. `celeriac.durable` has their public calls, and `celeriac.core.durable` their journal.

- `admission` decides whether a message may run, and claims the journal for it.
- `run` encloses the body, and writes how it has ended: with a suspension, a retry or a final state.
- `calls` has the course that every durable call takes, and `steps` and `waits` have the work of each kind.
- `branches` names the calls of concurrent threads and asyncio tasks, and keeps the order in which they end.
- `writer` collects the changes of the journal and writes them.
- `drivers` let functions and coroutines share all of that.
"""
