"""A small shop that checks the promises at the top of `docs/tasks/guarantees.md`.

A *job* is a call that may become many messages, such as an order with a charge and a refund. An *incident* is something
that happens to jobs, such as a deploy or a retry by an operator. A *plan* has the jobs and the incidents of one seed.
While it is played, the tasks, the clients and the operator write what they do and see into a *history*. The checker reads
only that. It knows nothing of journals or messages, so it cannot share a mistake with the code that it checks.

- `support/apps/promise_jobs.py` has the tasks.
- `plans.py` draws a plan from a seed.
- `features.py` says which features a job has, and whether it has to be refused.
- `blocks.py` says what each block of a job undoes, and what has to come before and after that undo.
- `worlds.py` plays a plan, in a sandbox or with real workers.
- `clients.py` has the worlds whose clients use transactions, or meet a failover.
- `program.py` plays those in a process of its own, which can set Django up or run on another host.
- `history.py` lists what a history contains, and answers questions about it.
- `checker.py` finds the *breaches* of each promise. It allows only the limits that are listed below the promises.

`tests/README.md` says how to run it. `support.bystanders` has more kinds of task and nests them deeper, but applies one
incident at a time to an empty queue.
"""
