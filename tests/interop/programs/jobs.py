"""The tasks of both sides: defined once, on an app of either package, since their names for things are the same."""

import importlib
import json
import os
import time
from pathlib import Path

FOLDER = Path(os.environ.get("INTEROP_FOLDER", "."))
SCALE = float(os.environ.get("CELERIAC_TEST_SCALE", "1"))
SIDE = os.environ.get("INTEROP_SIDE", "")


class OwnError(Exception):
    """A custom exception that both sides can import."""

    def __init__(self, what, code):
        super().__init__(what, code)
        self.what = what
        self.code = code


def note(name, line):
    """Append a line to a file that the test reads; one write, so that lines of many processes stay whole."""
    file = os.open(FOLDER / name, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    try:
        os.write(file, f"{line}\n".encode())
    finally:
        os.close(file)


def wait_for(name, within_s=30.0):
    """Until the test has made the file."""
    ends_at = time.monotonic() + within_s
    while not (FOLDER / name).exists():
        if time.monotonic() > ends_at:
            raise RuntimeError(f"{name} was never made")
        time.sleep(0.01)


def begin(gate):
    """Tell the test that a task has begun, and go on when it says so."""
    if gate:
        note(f"{gate}.begun", "")
        wait_for(gate)


def _plain(app):
    @app.task(name="jobs.add")
    def add(x, y):
        return x + y

    @app.task(name="jobs.echo")
    def echo(*args, **kwargs):
        return {"args": list(args), "kwargs": kwargs}

    @app.task(name="jobs.same")
    def same(value):
        return value

    @app.task(name="jobs.types_of")
    def types_of(values):
        return [type(value).__name__ for value in values]

    @app.task(name="jobs.xsum")
    def xsum(values):
        return sum(values)

    @app.task(name="jobs.who")
    def who():
        return SIDE

    @app.task(name="jobs.noted")
    def noted(word, file):
        note(file, word)
        return word

    @app.task(name="jobs.silent", ignore_result=True)
    def silent(file, word):
        note(file, word)

    @app.task(name="jobs.counted", acks_late=True, reject_on_worker_lost=True)
    def counted(number, nap_s=0.0, gate=""):
        begin(gate)
        time.sleep(nap_s)
        note("counted", f"{number} {SIDE}")
        return number

    @app.task(name="jobs.counted_early")
    def counted_early(number, nap_s=0.0, gate=""):
        begin(gate)
        time.sleep(nap_s)
        note("counted", f"{number} {SIDE}")
        return number

    @app.task(name="jobs.when")
    def when():
        return time.time()


def _of_the_request(app):
    @app.task(name="jobs.about", bind=True)
    def about(self, *args):
        request = self.request
        return {
            "id": request.id,
            "root_id": request.root_id,
            "parent_id": request.parent_id,
            "group": request.group,
            "retries": request.retries,
            "headers": request.headers,
            "correlation_id": request.correlation_id,
            "routing_key": request.delivery_info["routing_key"],
            "timelimit": list(request.timelimit or ()),
            "task": request.task,
        }

    @app.task(name="jobs.stamps", bind=True)
    def stamps(self):
        return {"names": list(self.request.stamped_headers or ()), "stamps": dict(self.request.stamps or {})}

    @app.task(name="jobs.swap", bind=True)
    def swap(self, x, by):
        add = app.tasks["jobs.add"]
        group = importlib.import_module(type(app).__module__.partition(".")[0]).group
        made = {"task": add.s(x, 10), "chain": add.s(x, 10) | add.s(100), "group": group(add.s(x, 10), add.s(x, 11))}
        return self.replace(made[by])

    @app.task(name="jobs.flaky", bind=True, max_retries=5)
    def flaky(self, times, countdown=0.05):
        if self.request.retries < times:
            raise self.retry(countdown=countdown)
        return self.request.retries

    @app.task(name="jobs.give_up", bind=True, max_retries=1)
    def give_up(self, with_exception):
        if with_exception:
            raise self.retry(exc=ValueError("enough"), countdown=0.05)
        raise self.retry(countdown=0.05)

    @app.task(name="jobs.retries_late", bind=True, max_retries=5)
    def retries_late(self, countdown, gate="", options=None):
        if self.request.retries < 1:
            raise self.retry(exc=KeyError("later"), countdown=countdown, **(options or {}))
        begin(gate)
        return "at last"

    @app.task(name="jobs.spawn", bind=True)
    def spawn(self, x, y):
        return app.tasks["jobs.add"].delay(x, y).id

    @app.task(name="jobs.progress", bind=True)
    def progress(self, gate):
        self.update_state(state="PROGRESS", meta={"done": 3, "of": 7})
        wait_for(gate)
        return "done"

    @app.task(name="jobs.gated", bind=True, track_started=True)
    def gated(self, gate):
        note(f"{gate}.begun", self.request.id)
        wait_for(gate)
        return "open"


def _failing(app, errors):
    @app.task(name="jobs.fail")
    def fail(module, name, args):
        raise getattr(importlib.import_module(module), name)(*args)

    @app.task(name="jobs.fail_by_our_own")
    def fail_by_our_own(name, args):
        raise getattr(errors, name)(*args)

    @app.task(name="jobs.fail_oddly")
    def fail_oddly():
        raise importlib.import_module("workers_only").HiddenError("clients do not import it", object)

    @app.task(name="jobs.soft", soft_time_limit=1)
    def soft():
        time.sleep(20)

    @app.task(name="jobs.hard", time_limit=1)
    def hard():
        time.sleep(20)

    @app.task(name="jobs.die", acks_late=False)
    def die():
        # Accepted for certain before it ends.
        time.sleep(0.4 * SCALE)
        os._exit(9)

    @app.task(name="jobs.ignored", bind=True)
    def ignored(self, file):
        note(file, self.request.id)
        raise errors.Ignore

    @app.task(name="jobs.rejected", acks_late=True)
    def rejected():
        raise errors.Reject("not here", requeue=False)

    @app.task(name="jobs.cannot_be_told")
    def cannot_be_told():
        return object()


def _on_topologies(app, errors):
    @app.task(name="jobs.step", bind=True, ignore_result=True, acks_late=True, acks_on_failure_or_timeout=False)
    def step(self, number, nap_s, ending):
        request = self.request
        deaths = (request.headers or {}).get("x-death", ())
        rejections = sum(death["count"] for death in deaths if death["reason"] == "rejected")
        info = request.delivery_info
        start = [number, rejections, info["exchange"], info["routing_key"], request.hostname]
        note(f"{SIDE}.starts", json.dumps(start))
        time.sleep(nap_s)
        if ending == "fail":
            raise ValueError(number)
        if ending == "reject" or (ending == "reject twice" and rejections < 2):
            raise errors.Reject("not now", requeue=False)
        note(f"{SIDE}.ends", number)


def _errbacks(app):
    @app.task(name="jobs.failed_id")
    def failed_id(failed):
        note("failed_ids", failed)

    @app.task(name="jobs.failed_whole")
    def failed_whole(request, exc, traceback):
        note("failed_whole", f"{request.id} {type(exc).__name__} {exc}")


def define(app, errors):
    """Give an app all these tasks; `errors` is the module with its package's exceptions."""
    _plain(app)
    _of_the_request(app)
    _failing(app, errors)
    _on_topologies(app, errors)
    _errbacks(app)
