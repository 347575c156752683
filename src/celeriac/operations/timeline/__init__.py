"""The timeline of a task: what it has done and when, what it waits for, and why it has failed.

What is known about a durable task is spread over its journal, the task history, the result store and the kept failures,
and each of these has only a part. An operator needs one account of the whole workflow, which is the task with all its runs
and the tasks that it has called. This package builds that account for the console and the command line. It stores
nothing of its own, and says in a note what is missing because a source is off or has expired.

A *row mark* (`Mark`) is a point on a row at which a run has ended in a retry, a crash or a failure, and after which the
task has gone on. In this package, "call" alone is short for a use of `durable.call`.

Read `model.py` first, and then `reading.py`, which uses the others:

- `rows.py` turns journal entries and runs into rows and marks, and folds long timelines. It has no I/O.
- `members.py` finds the tasks of a call, and the failed steps of a workflow.
- `causes.py` follows a failure through calls to the task that has raised it.
- `retries.py` finds the task whose retry a workflow waits for.
- `frames.py` finds the application's frames in a traceback.
"""
