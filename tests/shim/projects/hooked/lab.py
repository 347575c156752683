"""An app with its own root logger, class of results and pool name, whose chords go on after a failure."""

import logging

from celery import Celery, Task, concurrency, states
from celery.app.log import Logging
from celery.backends.redis import RedisBackend
from celery.concurrency.base import BasePool, apply_target
from celery.result import AsyncResult

applied = []
logging.getLogger().setLevel(logging.CRITICAL)


class KeepsRoot(Logging):
    def _configure_logger(self, logger, *args, **options):
        if logger is not logging.getLogger():
            super()._configure_logger(logger, *args, **options)


class Receipt(AsyncResult):
    pass


class WithReceipt(Task):
    def AsyncResult(self, task_id, **options):
        return Receipt(task_id, app=self.app, **options)


class Noting(BasePool):
    def on_apply(self, target, args, kwargs, callback=None, accept_callback=None, **options):
        applied.append(args[0])
        apply_target(target, args, kwargs, callback, accept_callback)


concurrency.ALIASES["noting"] = "lab:Noting"
strict_unpack = RedisBackend._unpack_chord_result


def unpack(self, tup, decode):
    _, _, state, value = decode(tup)
    if state == states.FAILURE and value["exc_type"] == "KeyError":
        return repr(self.exception_to_python(value))
    return strict_unpack(self, tup, decode)


RedisBackend._unpack_chord_result = unpack
app = Celery("lab", log=KeepsRoot, task_cls=WithReceipt)
app.conf.task_keep_failures = True


@app.task
def describe():
    root = logging.getLogger()
    return [root.level, len(root.handlers), applied[:1]]


@app.task
def pick(values, key):
    return values[key]


@app.task
def keep(values):
    return values


@app.task
def fail_once():
    if "failed" not in applied:
        applied.append("failed")
        raise KeyError("once")


@app.task
def count_body_runs(values=None):
    if values is not None:
        applied.append("body")
    return applied.count("body")
