"""Generated programs which show that an act on one call reaches the work in its name, and nothing else.

A *program* is a few calls of any kind that share keys, ids, processes or callers. It is played once undisturbed, and once
with an *act*, such as a revocation or a kill, on one of its calls, the *target*. The calls that neither run in the
target's name nor depend on its value are *bystanders*.

- `programs.py` has a row for each kind of call, and draws programs and acts from a seed.
- `worlds.py` plays a program, in a sandbox or with a real worker, and returns a *trace* of what has happened.
- `checks.py` compares the two traces.

The tasks are in `support/apps/bystander_jobs.py`. The tests are `property/test_bystanders.py` and
`integration/worker/test_bystanders.py`. What needs a backlog or several incidents, and whether the runs of one key
overlap, is checked by `support.shop`.
"""
