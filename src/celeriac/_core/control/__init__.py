"""Remote control, the revocation of waiting tasks, and the mark that keeps programs away from a store that was moved.

A client sends a command such as ``ping`` or ``revoke`` to all workers, and collects their replies. Clients and workers
do not import each other, so what both sides need is here.

Read `commands.py` first, which declares every command. `messages.py` has the format of requests and replies, and
`client.py` sends the requests. The handlers are in `worker/control/handlers.py`, and the public methods in
`app/control.py`.

`revocation.py` deals with revoked tasks that still wait in the broker; `operations/__init__.py` describes how such
calls end. `move_marks.py` has the mark of a move, which `operations/migrate/__init__.py` describes.
"""
