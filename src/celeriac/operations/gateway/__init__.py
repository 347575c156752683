"""What the HTTP gateway in `web/` keeps in the stores.

`idempotency.py` makes requests with one key give one task, and `exposure.py` decides which ids belong to the tasks that
a gateway exposes.
"""
