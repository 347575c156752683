"""Worker and task events: sending them, receiving them, and deriving the state of the cluster from them.

A monitor learns what workers are doing from the events that they broadcast, in Celery's format (`messages.py`). Read
`receiver.py` first, which calls a handler for each event. `state.py` derives the state of workers and tasks from them,
and `dispatcher.py` lets any program send events. A worker sends its own through `worker/events/emitter.py`.
"""
