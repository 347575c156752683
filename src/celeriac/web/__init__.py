"""Access to tasks over HTTP: the gateway, the status views and webhook tasks.

A browser or a program in another language cannot import the app. The *gateway* (`gateway.py`) lets it send tasks and
read results as JSON, and the status views (`status.py`) report the state of a task. A webhook task (`webhooks.py`) has
its work done by another web server. Read `gateway.py` first.

Every request to the gateway and the console is checked in `security.py`. Clients may call only the *exposed* tasks, but
a stored result does not name its task, so `operations/gateway/exposure.py` decides which ids the gateway answers for.

Repeated requests
-----------------

A client that gets no answer repeats its request, which must not start a second task. `operations/gateway/idempotency.py`
recognizes the repetition by its idempotency key (docs/design/features.md). If it is unknown whether the first message has reached the
broker, the message is published again, and the worker drops the copy as it does for a periodic task.
"""
