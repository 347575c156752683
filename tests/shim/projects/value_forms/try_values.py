"""Send a task with each value of cases.json, and print what arrives in Redis or which error is raised."""

import json
import logging
import sys
import time
import warnings
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from pathlib import Path
from uuid import UUID
from zoneinfo import ZoneInfo

import redis
from celery import Celery
from kombu import Exchange, Queue
from kombu.utils.json import loads

URL = sys.argv[1]
STORES = {"broker_url": URL, "result_backend": URL}
TYPES = (datetime, timedelta, timezone, Decimal, Path, UUID, ZoneInfo, Exchange, Queue)
NAMES = {
    **{cls.__name__: cls for cls in TYPES},
    "URL": URL,
    "member": lambda text: Enum("Text", {"MEMBER": text}, type=str).MEMBER,
    "Number": IntEnum("Number", {"THREE": 3}),
}
HEADERS = ("shadow", "group", "group_index", "retries", "parent_id", "compression", "own")
server = redis.Redis.from_url(URL, decode_responses=True)
shared_app = Celery(config_source=STORES)


def job():
    pass


def plain(value):
    """Return the same for all forms of a value: 3 for 3.0 and "3", and None for anything empty."""
    try:
        return float(value) or None
    except (TypeError, ValueError):
        return str(value) if value else None


def hours_until(moment):
    return round((datetime.fromisoformat(moment).timestamp() - time.time()) / 3600) if moment else 0


def sent_message():
    for key in server.scan_iter(_type="list", count=1000):
        message = loads(server.rpop(key))
        headers = message["headers"]
        return {
            "list": key,  # the queue and the priority
            "content": message["content-type"],
            "protocol": 2 if "task" in headers else 1,
            "limits": [plain(limit) for limit in headers.get("timelimit") or (None, None)],
            "eta": hours_until(headers.get("eta")),
            "expires": hours_until(headers.get("expires")),
            **{name: plain(headers.get(name)) for name in HEADERS},
        }
    return {"list": None}


def with_setting(name, value):
    sys.modules.pop("listed_tasks", None)
    with Celery(config_source={**STORES, name: value}) as app:
        app.loader.import_default_modules()
        result = app.task(job, shared=False, lazy=False).delay()
        app.backend.store_result("id", 1, "STARTED")
        if hasattr(app, "_celeriac"):
            app._celeriac.worker_config()
        kept_s = server.ttl("celery-task-meta-id")
        server.delete("celery-task-meta-id")
        return {
            **sent_message(),
            "ignored": bool(result.ignored) if not app.conf.task_always_eager else None,
            "imported": "listed_tasks" in sys.modules,
            "offset": str(app.now().utcoffset()),
            "kept": kept_s if kept_s < 0 else round(kept_s / 3600),
            "own store": type(app.backend).__name__ == "OwnStore" and [app.backend.url],
        }


def with_task_option(name, value):
    runs = []

    def fail():
        runs.append(1)
        if len(runs) < 3:
            raise KeyError

    shared_app.tasks.pop("fail", None)
    options = {"autoretry_for": (KeyError,), "retry_backoff": name != "default_retry_delay", name: value}
    task = shared_app.task(fail, name="fail", shared=False, **options)
    ignored = bool(task.delay().ignored)
    outcome = task.apply().result
    if isinstance(outcome, Exception) and not isinstance(outcome, KeyError):
        raise outcome
    return {**sent_message(), "ignored": ignored, "runs": len(runs)}


def with_call_option(name, value):
    shared_app.task(job, shared=False).apply_async(**{name: value})
    return sent_message()


def by_name(name, value):
    shared_app.send_task("elsewhere", **{name: value})
    return sent_message()


def in_chain(name, value):
    task = shared_app.task(job, shared=False)
    (task.si().set(**{name: value}) | task.si()).delay()
    return sent_message()


def in_route(name, value):
    shared_app.conf.update(task_routes={"routed": {name: value}})
    shared_app.send_task("routed")
    return sent_message()


PLACES = {
    "setting": with_setting,
    "task": with_task_option,
    "call": with_call_option,
    "send_task": by_name,
    "chain": in_chain,
    "route": in_route,
}


def outcome_of(case):
    place, name, form = case.split(" ", 2)
    value = eval(form, NAMES)
    try:
        return PLACES[place](name, value)
    except Exception as exc:
        sent_message()
        server.delete("celery-task-meta-id")
        return {"error": repr(exc)}


warnings.simplefilter("ignore")
logging.disable()  # formatting the tracebacks of the failed runs is slow
print(json.dumps({case: outcome_of(case) for case in json.loads(Path("cases.json").read_text())}))
