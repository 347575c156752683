"""Workflows: `app.operations.workflows`.

No store has a table of workflows, so the list is put together from what is stored anyway. `listing.py` merges these
sources:

- `kept_failures.py` has the failed workflows, from the failures that the broker keeps.
- `durable_tasks.py` has the open durable tasks, from the index of journals and from the workers.
- `recorded.py` has the open canvases and the succeeded workflows, from the task history.
- `debts.py` has the failed durable tasks that owe undos, and those whose cancellation no worker has taken yet.
- `cancelled.py` has the other cancelled workflows, from the task history.

`unstarted.py` finds the calls that a filter would select once they have started, for the plan of a cancellation.
`members.py` finds the work of others in the workflows that it selects.
`durable_steps.py` decides when a durable task and its canvas share one row.
`model.py` has the values of the list, `matching.py` compares them with a filter, and `actions.py` cancels and retries.
`calls.py` follows a durable task to the members that it waits for, and `progress.py` adds what those say to its row.

`canvases.py` explains a task by the rest of its canvas, and `graph.py` finds the tasks of one canvas and their order.
Both read the task history. That is a moment behind, so `failed_steps.py` reads the failed steps from the broker too.
`queued_steps.py` searches the queues for the waiting ones.
"""
