"""What both apps are configured with, read from the environment that the test sets."""

import json
import os

QUEUE = os.environ["INTEROP_QUEUE"]
BROKER = os.environ["INTEROP_BROKER"]
BACKEND = os.environ["INTEROP_BACKEND"]
_OWN = json.loads(os.environ.get("INTEROP_SETTINGS", "{}"))
_QUEUES = _OWN.pop("queues", [])
SETTINGS = {
    "task_default_queue": QUEUE,
    "accept_content": ["json", "pickle", "yaml", "msgpack"],
    "result_accept_content": ["json", "pickle", "yaml", "msgpack"],
    "result_expires": 600,
    "task_send_sent_event": True,
    **_OWN,
}


def register_serializers(register):
    """Register two serializers with the `register` function of a package: one binary, one that looks like JSON."""
    register(
        "tagged",
        lambda value: b"v1:" + json.dumps(value).encode(),
        lambda data: json.loads(bytes(data)[3:]),
        "application/x-tagged",
        "binary",
    )
    register(
        "wrapped",
        lambda value: json.dumps({"v1": value}),
        lambda data: json.loads(data)["v1"],
        "application/x-wrapped",
        "utf-8",
    )


def secure(app):
    """Signs messages, if the test configures that."""
    if "security_key" in SETTINGS:
        app.setup_security()


def queues(of_queue, of_exchange, of_broadcast):
    """The setting for queues of a test, by the classes of a package; `exchange` is a name and a type, without one the
    queue is what all get who write to its exchange."""
    if not _QUEUES:
        return {}
    made = []
    for wanted in map(dict, _QUEUES):
        name, exchange = wanted.pop("name"), wanted.pop("exchange", None)
        made.append(of_queue(name, of_exchange(*exchange), **wanted) if exchange else of_broadcast(name, **wanted))
    return {"task_queues": made}
