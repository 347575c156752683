"""A worker with a liveness step, a consumer of its own messages, a request class and remote commands."""

import os
from pathlib import Path

from celery import Celery, bootsteps, signals
from celery.worker.components import Timer
from celery.worker.control import control_command, inspect_command
from celery.worker.request import Request
from click import Option
from kombu import Consumer, Exchange, Queue

app = Celery("depot", broker=os.environ["CELERY_BROKER_URL"], backend=os.environ["CELERY_RESULT_BACKEND"])
app.user_options["worker"].add(Option(["--site"], default="nowhere"))

parcels = Queue("parcels", Exchange("depot"), "parcel")
seen = []
settings = {}


class Site(bootsteps.Step):
    requires = (Timer,)

    def __init__(self, worker, site, **options):
        super().__init__(worker, **options)
        settings["site"] = site


class Liveness(bootsteps.StartStopStep):
    requires = ("celery.worker.components:Timer", Site)

    def start(self, worker):
        self.entry = worker.timer.call_repeatedly(0.1, self.touch, (worker,), priority=10)
        (waiting,) = [call.entry for call in worker.timer.schedule.queue if call.entry is self.entry]
        assert (waiting.args, waiting.kwargs) == ((worker,), {})

    def stop(self, worker):
        self.entry.cancel()

    def touch(self, worker):
        Path("alive").touch()


class Parcels(bootsteps.ConsumerStep):
    def get_consumers(self, channel):
        return [Consumer(channel, queues=[parcels], callbacks=[self.on_parcel], accept=["json"])]

    def on_parcel(self, body, message):
        seen.append(f"parcel {body} {message.headers}")
        message.ack()


app.steps["worker"].add(Liveness)
app.steps["consumer"].add(Parcels)


class Noting(Request):
    def on_timeout(self, soft, timeout):
        super().on_timeout(soft, timeout)
        seen.append(f"timeout {self.task.name} {soft} {timeout}")

    def on_failure(self, exc_info, send_failed_event=True, return_ok=False):
        super().on_failure(exc_info, send_failed_event=send_failed_event, return_ok=return_ok)
        seen.append(f"failure {self.name} {self.args} {exc_info.type.__name__} {return_ok}")


@app.task(Request=Noting, soft_time_limit=1)
def sort(path):
    import time

    while not Path(path).exists():
        time.sleep(0.05)


@app.task
def site():
    return settings["site"]


@signals.task_received.connect
def on_received(request, **kwargs):
    seen.append(f"received {request.name} {request._request_dict.get('trace')}")


@inspect_command()
def history(state):
    return seen


@control_command(args=[("n", int)], signature="[N=1]")
def double(state, n=1):
    return {"ok": 2 * n, "app": state.app.main}
