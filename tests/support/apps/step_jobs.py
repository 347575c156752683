"""An app with every kind of user component. Each notes what it sees in the file `notes`, as JSON lines."""

import json
import os
import signal
import threading
import time
from pathlib import Path

import click

from celeriac import Celeriac, Exchange, Queue, bootsteps, signals
from celeriac.worker.control import control_command, inspect_command
from celeriac.worker.request import Request

app = Celeriac("step_jobs")
app.user_options["worker"].add(click.Option(["--region"], default="nowhere", help="Where the worker stands."))
app.user_options["preload"].add(click.Option(["-Z", "--template"], default="plain"))

ORDERS = Queue("orders", Exchange("shop"), "order.new")
SEEN = {}


def note(what, **facts):
    with Path("notes").open("a") as file:
        file.write(json.dumps({"what": what, "thread": threading.current_thread().name, **facts}) + "\n")


def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.02)


class Noting(bootsteps.StartStopStep):
    def start(self, parent):
        note("start", step=self.alias)

    def stop(self, parent):
        note("stop", step=self.alias)


class Base(Noting):
    def __init__(self, worker, region, **options):
        SEEN["region"] = region

    def info(self, worker):
        return {"region": SEEN["region"]}


class Alive(Noting):
    requires = ("celery.worker.components:Timer", "step_jobs:Base")

    def start(self, worker):
        super().start(worker)
        worker.timer.call_repeatedly(0.05, Path("alive").touch, priority=10)

    def stop(self, worker):
        super().stop(worker)
        raise RuntimeError("cannot stop")


class AtLast(Noting):
    last = True


class Disabled(Noting):
    enabled = False


class ExtraQueue(Noting):
    def start(self, consumer):
        super().start(consumer)
        consumer.add_task_queue("extra")


class Orders(bootsteps.ConsumerStep):
    def get_consumers(self, channel):
        return [bootsteps.MessageConsumer(channel, [ORDERS], callbacks=[self.on_order], accept=["json"])]

    def on_order(self, body, message):
        note("order", body=body, headers=message.headers, pid=os.getpid())
        if body == "bad":
            raise ValueError("bad order")
        if body != "kept":
            message.ack()


app.steps["worker"].update([Alive, AtLast, Disabled])
app.steps["consumer"].update([ExtraQueue, Orders])


@control_command(args=[("first", int), ("others", float)], variadic="others", alias="plus")
def total(state, first=0, others=()):
    """Add numbers."""
    return {"ok": first + sum(others)}


@inspect_command()
def running(state):
    return [[request.id, request.args] for request in state.consumer.controller.active_requests]


@control_command
def broken(state):
    raise KeyError("gone")


@control_command()
def block(state, until):
    note("blocked", until=until)
    wait_for(until)


class Watched(Request):
    def on_accepted(self, pid, time_accepted):
        self.accepted_by = pid

    def on_timeout(self, soft, timeout):
        super().on_timeout(soft, timeout)
        note("timeout", id=self.id, soft=soft, timeout=timeout, task=self.task.name)

    def on_success(self, failed__retval__runtime, **kwargs):
        note("success", id=self.id, result=failed__retval__runtime[1], pid=self.accepted_by)

    def on_failure(self, exc_info, send_failed_event=True, return_ok=False):
        super().on_failure(exc_info, send_failed_event=send_failed_event, return_ok=return_ok)
        note("failure", id=self.id, error=repr(exc_info.exception), traceback=exc_info.traceback, args=self.args)


@app.task(Request="step_jobs:Watched")
def watched(how):
    if how == "raise":
        raise KeyError("missing")
    if how == "hang":
        while True:
            try:
                wait_for("never")
            except Exception:
                continue
    return os.getpid()


@app.task
def settings():
    return SEEN


@app.task
def wait(name):
    note("waiting", name=name)
    wait_for(name)


@signals.user_preload_options.connect
def on_preload(options, **_):
    SEEN.update(options)


@signals.task_received.connect
def on_received(sender, request, **_):
    trace = request._request_dict.get("trace")
    note("received", id=request.id, name=request.name, args=request.args, trace=trace, node=sender.hostname)


@signals.task_unknown.connect
def on_unknown(name, id, exc, message, **_):  # noqa: A002
    note("unknown", id=id, name=name, exc=repr(exc), header=message.headers["task"])


@signals.task_rejected.connect
def on_rejected(message, exc, **_):
    note("rejected", body=message.decode(), exc=exc)


@signals.task_revoked.connect
def on_revoked(sender, request, terminated, signum, expired, **_):
    name = signum and signal.Signals(signum).name
    note("revoked", id=request.id, task=sender.name, args=request.args, how=[terminated, name, expired])


@signals.heartbeat_sent.connect
def on_heartbeat(sender, **_):
    note("heartbeat", interval=sender.interval)


@signals.worker_ready.connect
def on_ready(sender, **_):
    note("ready", node=sender.hostname)


@signals.worker_shutting_down.connect
def on_shutting_down(sender, sig, how, exitcode, **_):
    note("shutting_down", given=[sender, sig, how, exitcode])


@signals.worker_shutdown.connect
def on_shutdown(sender, **_):
    note("shutdown", node=sender.hostname)
