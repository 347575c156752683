"""Prints, as JSON, what each expression of EXPRESSIONS gives with the installed `celery`.

An expression sees the names of its module, the app as `app`, and what this file defines.
"""

import contextlib, datetime as dt, errno, importlib, io, json, logging, multiprocessing, operator, os, pickle
import signal, socket, threading, time, types, warnings
from unittest import mock
from zoneinfo import ZoneInfo

import celery, celery.signals
from expressions import EXPRESSIONS

os.environ.pop("CELERY_RESULT_BACKEND", None)
app = celery.Celery("helpers", broker="memory://")
NS, TD, UTC, BERLIN = types.SimpleNamespace, dt.timedelta, dt.timezone.utc, ZoneInfo("Europe/Berlin")
NAIVE = dt.datetime(2024, 3, 30, 12, 34, 56, 789)
AWARE = NAIVE.replace(tzinfo=BERLIN)  # the day before the clocks go forward


class Stubborn(KeyError):
    """Cannot be unpickled."""

    def __init__(self, first, second):
        super().__init__(first)


@app.task
def nested(depth=1):
    return nested.apply([depth - 1]).get() if depth else "inner"


def within(context, action=lambda value: value):
    with context as value:
        return action(value)
    return "suppressed"


def caught(action):
    try:
        action()
    except BaseException as error:
        return error


def warned(action):
    with warnings.catch_warnings(record=True) as seen:
        warnings.simplefilter("always")
        return action(), [warning.category.__name__ for warning in seen]


def in_zone(zone, action):
    try:
        with mock.patch.dict(os.environ, TZ=zone):
            time.tzset()
            return action()
    finally:
        time.tzset()


def run_beat(runner):
    started = multiprocessing.Event()
    celery.signals.beat_init.connect(lambda **_: started.set(), weak=False)
    return runner.start(), started.wait(20), runner.stop(), runner.join(20), runner.is_alive()


def subclass(*bases, **attributes):
    return type("Sub", bases, attributes)


def event(kind, **fields):
    return {"type": kind, "hostname": "w@h", "timestamp": 1.0, "local_received": 1.0, "clock": 1, **fields}


answers = {}
for path, lines in EXPRESSIONS.items():
    module = importlib.import_module(f"celery.{path}")
    for line in map(str.strip, lines.strip().splitlines()):
        try:
            answer = repr(eval(line, {**vars(module), **globals()}))
        except BaseException as error:
            answer = f"raises {type(error).__name__}"
        answers[f"{path}: {line}"] = answer
print(json.dumps(answers))
