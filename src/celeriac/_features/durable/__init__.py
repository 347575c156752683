"""Execution of durable tasks. The public API is `celeriac.durable`; the journal's rules are in `celeriac._features.durable.rules`.

- `admission` decides whether a message may run, and claims the journal for it.
- `run` wraps the task's body, and records how it ended: with a suspension, a retry or a final state.
- `calls` has the base class of durable calls; `steps`, `waits` and `children` have its subclasses.
- `branches` assigns keys to the calls of concurrent threads and asyncio tasks, and replays the order of their returns.
- `replay` stops a run whose code has left the recorded path, and `dry_run` finds that out before a deploy.
- `keys` derives idempotency keys.
- `errors` rebuilds recorded errors, and checks that the same ``except`` clauses catch them.
- `writer` collects the changes of the journal and writes them.
- `drivers` lets functions and coroutines share one implementation.
"""
