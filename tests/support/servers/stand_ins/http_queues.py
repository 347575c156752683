"""Stand-ins for the HTTP interfaces of two queue services: ``python http_queues.py NAME PORT``.

Each keeps its messages in memory and answers only the requests that the adapter makes. That of IronMQ follows the
maker's documentation, but accepts reservations below 30 seconds. That of SoftLayer follows the requests of the maker's
client; its answers cannot be compared with the service, which is closed.
"""

import itertools
import json
import sys
import time
from collections import defaultdict

import http_stores

ACCOUNTS = defaultdict(dict)
IDS = itertools.count(1)
TOKEN_USES = {}
BYTES_MAX = 64 * 1024


def _add(queue, delay_s, **message):
    message |= {"id": str(next(IDS)), "visible_at": time.monotonic() + delay_s}
    queue[message["id"]] = message
    return message


def _visible(queue, limit=None):
    now = time.monotonic()
    return list(itertools.islice((message for message in queue.values() if message["visible_at"] <= now), limit))


def _reserve(message, timeout_s):
    message |= {"visible_at": time.monotonic() + timeout_s, "reservation_id": f"r{next(IDS)}"}


def ironmq(method, path, query, headers, body):
    if headers["Authorization"] != "OAuth token":
        return 401, {"msg": "Invalid project/token combination"}
    _, _, project, _, *rest = path
    queues, sent = ACCOUNTS[project], json.loads(body or "{}")
    if not rest:
        names = [name for name in sorted(queues) if name > query.get("previous", "")]
        return 200, {"queues": [{"name": name} for name in names[: int(query["per_page"])]]}
    name, *rest = rest
    if (method, rest) == ("POST", ["messages"]):
        if len(sent["messages"]) > 100 or any(
            len(message["body"].encode()) > BYTES_MAX for message in sent["messages"]
        ):
            return 400, {"msg": "Too large"}
        queue = queues.setdefault(name, {})
        added = [_add(queue, each.get("delay", 0), body=each["body"], reserved_count=0) for each in sent["messages"]]
        return 201, {"ids": [message["id"] for message in added]}
    if name not in queues:
        return 404, {"msg": "Queue not found"}
    queue = queues[name]
    if not rest:
        return 200, {"queue": {"name": name, "size": len(queue)}}
    if (method, rest) == ("GET", ["messages"]):
        return 200, {"messages": _visible(queue, int(query["n"]))}
    if rest == ["reservations"]:
        messages = _visible(queue, sent["n"])
        for message in messages:
            _reserve(message, sent["timeout"])
            message["reserved_count"] += 1
        return 200, {"messages": [dict(message) for message in messages]}
    message = queue.get(rest[1])
    if message is None:
        return 404, {"msg": "Message not found"}
    if message.get("reservation_id") != sent["reservation_id"] or message["visible_at"] <= time.monotonic():
        return 403, {"msg": "Reservation has timed out"}
    if method == "DELETE":
        del queue[rest[1]]
        return 200, {"msg": "Deleted"}
    _reserve(message, sent["timeout"] if rest[2] == "touch" else 0)
    return 200, {"reservation_id": message["reservation_id"]} if rest[2] == "touch" else {"msg": "Released"}


def slmq(method, path, query, headers, body):
    _, account, kind, *rest = path
    if kind == "auth" and (headers["X-Auth-User"], headers["X-Auth-Key"]) == ("user", "key"):
        token = f"t{next(IDS)}"
        TOKEN_USES[token] = 50  # so that every longer test meets an expired token
        return 200, b"", {"X-Auth-Token": token}
    if not TOKEN_USES.get(headers["X-Auth-Token"]):
        return 401, {"message": "Unauthorized"}
    TOKEN_USES[headers["X-Auth-Token"]] -= 1
    queues, sent = ACCOUNTS[account], json.loads(body or "{}")
    if not rest:
        return 200, {"items": [{"name": name} for name in queues]}
    name, *rest = rest
    if method == "PUT":
        queues.setdefault(name, ({}, sent["visibility_interval"]))
        return 201, {"name": name}
    if name not in queues:
        return 404, {"message": "Object not found"}
    queue, interval_s = queues[name]
    if not rest:
        return 200, {"name": name, "message_count": len(queue), "visible_message_count": len(_visible(queue))}
    if method == "POST":
        if len(sent["body"].encode()) > BYTES_MAX:
            return 400, {"message": "Too large"}
        return 201, _add(queue, sent.get("visibility_delay", 0), body=sent["body"], fields=sent.get("fields", {}))
    if method == "DELETE":
        return (202, {"message": "Deleted"}) if queue.pop(rest[1], None) else (404, {"message": "Object not found"})
    messages = _visible(queue, int(query["batch"]))
    for message in messages:
        message["visible_at"] = time.monotonic() + interval_s
    return 200, {"item_count": len(messages), "items": messages}


if __name__ == "__main__":
    http_stores.serve({"ironmq": ironmq, "slmq": slmq}[sys.argv[1]], int(sys.argv[2]))
