"""The servers of an app, and changes of its code.

`servers.py` describes the broker and the stores, and prepares their tables. `clearing.py` empties them. `release.py`
checks whether this version of the code can run the work that is stored.

On Redis, some tasks wait in keys that Celery's workers do not read. For a project that goes back to Celery,
`hand_back.py` returns them to Celery's lists.

In the other direction, Celeriac takes over Celery's state. Its revocations arrive from running workers through
`worker/control/service.py` (mingle), and from their state files through `worker/control/celery_state.py`. The times of
its last periodic runs arrive through `beat/celery_file.py`.
"""
