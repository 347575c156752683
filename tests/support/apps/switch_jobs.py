"""An app for both Celery and the compatibility package. As a script, it calls the function that its argument names."""

import json
import os
import signal
import sys
import time
from pathlib import Path

from celery import Celery, chord, group, signals

LIBRARY = os.environ["LIBRARY"]
LIBRARIES = ("celery", "shim")
OTHER_LIBRARY = "shim" if LIBRARY == "celery" else "celery"
WAIT_S = float(os.environ["WAIT_S"])
USES_DJANGO = "DJANGO_SETTINGS_MODULE" in os.environ

if USES_DJANGO:
    import django

    django.setup()

app = Celery("switch_jobs")
app.conf.task_default_queue = "both"
app.conf.result_chord_retry_interval = 0.5
app.conf.worker_prefetch_multiplier = 100  # on Celery, a limited backlog would hold up the other tasks


def note(name, value=None):
    with Path("effects").open("a") as file:
        file.write(json.dumps([name, value, LIBRARY]) + "\n")


@app.task
def effect(value, name):
    note(name, value)
    return value


@app.task
def delayed(name, due_at):
    note(name, "early" if time.time() < due_at else None)


@app.task(bind=True)
def retried(self, delay_s):
    note(f"attempt {self.request.retries}")
    if not self.request.retries:
        raise self.retry(countdown=delay_s)


@app.task(rate_limit="1/s")
def limited(number):
    note(f"limited {number}")


@app.task
def running():
    note("running began")
    while not Path("running.go").exists():
        time.sleep(0.05)
    note("running ended")


@app.task
def echo(value):
    return value


@app.task(ignore_result=True)
def unstored(value):
    return value


@app.task
def fail():
    raise ValueError("no")


@app.task
def report(request, error, traceback):
    note(request.id, type(error).__name__)


@app.task(bind=True)
def split(self, libraries):
    return self.replace(group(members(libraries)))


@app.task(bind=True)
def grow(self):
    try:
        self.add_to_chord(echo.s("added").set(queue="only-shim"))
    except NotImplementedError:
        return "refused"
    return "added"


@signals.task_postrun.connect
def die_before_the_commit(task, task_id, state, **_):
    """If the folder `kills` exists, kill the first successful run of each task but `effect`, once it is counted."""
    mark = Path("kills") / task_id
    if mark.parent.exists() and state == "SUCCESS" and task.name != effect.name and not mark.exists():
        mark.touch()
        os.kill(os.getpid(), signal.SIGKILL)


def on(library, signature):
    return signature.set(queue=f"only-{library}")


def members(libraries):
    return [on(library, echo.s(number)) for number, library in enumerate(libraries)]


def create_tables():
    if USES_DJANGO:
        from django.core.management import call_command

        call_command("migrate", verbosity=0)
    app.AsyncResult("none").ready()


def send_waiting_work(delay_s):
    """Send each kind of work. What is meant for the other library waits until a worker of that starts."""
    running.delay()
    (effect.s(1, "chain begun") | on(OTHER_LIBRARY, effect.s("chain ended"))).delay()
    for name, first in (("not begun", OTHER_LIBRARY), ("half done", LIBRARY)):
        header = [on(first, effect.s(0, f"{name} 0")), on(OTHER_LIBRARY, effect.s(1, f"{name} 1"))]
        chord(header, effect.s(f"{name} body")).delay()
    on(OTHER_LIBRARY, effect.s(None, "revoked in its queue")).delay().revoke()
    revoked = effect.apply_async((None, "revoked in its countdown"), countdown=delay_s)
    delayed.apply_async(("countdown", time.time() + delay_s), countdown=delay_s)
    retried.delay(delay_s)
    for number in range(delay_s):
        limited.delay(number)
    assert app.control.revoke(revoked.id, reply=True, limit=1, timeout=WAIT_S)


def shapes(first, last):
    """Return the starts of chords by name, each with the value that its body gets."""
    pair = (first, last)
    return {
        "flat": (group(members(pair)), [0, 1]),
        "wide": (group(members(pair * 5)), list(range(10))),
        "in turn": (group(on(first, echo.s(0)), on(first, echo.s(1)) | on(last, echo.s())), [0, 1]),
        "later step": (on(first, echo.s(7)) | group(on(first, echo.s()), on(last, echo.s())), [7, 7]),
        "nested": (group(on(first, echo.s(7)), chord(members(pair), on(last, echo.s()))), [7, [0, 1]]),
        "replaced": (group(on(first, split.s(pair)), on(last, echo.s(7))), [[0, 1], 7]),
    }


def send_chords(routes):
    """Send chords for each pair of a first and a last worker, and return the expected effects."""
    expected = {}
    for first, last in routes:
        route = f"from {LIBRARY} through {first} and {last}"
        for shape, (start, value) in shapes(first, last).items():
            (start | on(last, echo.s()) | effect.s(f"{shape} {route}")).delay()
            expected[f"{shape} {route}"] = value
        chord(member for member in members((first, last)))(effect.s(f"generated {route}"))
        expected[f"generated {route}"] = [0, 1]
        for name, failing in (("failed", on(first, fail.s())), ("skipped", on(first, fail.s()) | echo.s())):
            body = on(last, effect.s("body of a failed chord")).on_error(report.s())
            chord([failing, on(last, echo.s(1))], body).apply_async(task_id=f"{name} {route}")
            expected[f"{name} {route}"] = "ChordError"
    return expected


def send_special_chords():
    """Send the chords that Celery has no safe form for, and return the expected effects."""
    is_redis = "redis://" in app.conf.result_backend
    expected = {"unstored": [0], "shared": ["added", "added"] if is_redis else ["refused"], "own": [0, 1]}
    chord([on("shim", unstored.s(0))], effect.s("unstored")).delay()
    chord([on("shim", grow.s())], effect.s("shared")).delay()
    if USES_DJANGO:
        from django.db import transaction
        from django_celery_results.models import ChordCounter

        header = [on("shim", echo.s(0)), on("shim", echo.s(1)) | on("shim", echo.s())]
        with app.batch():
            result = chord(header, effect.s("counted twice")).delay()
            ChordCounter.objects.filter(group_id=result.parent.id).update(count=1)  # as after a repeated run on Celery
        expected["counted twice"] = [0, 1]
        with transaction.atomic():
            chord(members(LIBRARIES), effect.s("in a transaction")).delay()
            can_workers_write = transaction.get_connection().vendor != "sqlite"
            while can_workers_write and "in a transaction" not in Path("effects").read_text():
                time.sleep(0.05)
        expected["in a transaction"] = [0, 1]
    app.conf.result_chord_interop = False
    chord(members(["shim"] * 2), effect.s("own")).delay()
    return expected


def send_chord_to_kill():
    name = f"killed from {LIBRARY}"
    chord(members(["shim"] * 3), on("shim", effect.s(name))).delay()
    return {name: [0, 1, 2]}


if __name__ == "__main__":
    function, *arguments = sys.argv[1:]
    print(json.dumps(globals()[function](*map(json.loads, arguments))))
