"""Tasks that retry, in a program whose overrides of `apply_async` and `send_task` change or hold back calls."""

from datetime import datetime, timedelta, timezone

from celery import Celery, Task
from celery.signals import task_postrun

held = []


class App(Celery):
    def send_task(self, name, args=None, kwargs=None, **options):
        if name == "numbered":
            options["headers"] = {**(options.get("headers") or {}), "number": options.get("retries", 0) + 1}
        return super().send_task(name, args, kwargs, **options)


app = App("jobs")


class WithTenant(Task):
    typing = False

    def apply_async(self, args=None, kwargs=None, **options):
        return super().apply_async(args, {**(kwargs or {}), "tenant": "north"}, **options)


class Hurried(Task):
    def apply_async(self, args=None, kwargs=None, **options):
        if options.get("retries"):
            soon = datetime.now(timezone.utc) + timedelta(seconds=0.1)
            options.update(queue="again", countdown=None, eta=soon)
        return super().apply_async(args, kwargs, **options)


class Deferred(Task):
    def apply_async(self, args=None, kwargs=None, **options):
        send = super().apply_async
        if not options.get("retries"):
            return send(args, kwargs, **options)
        held.append(lambda: send(args, {"was_held": True}, **options))
        return None


@task_postrun.connect
def send_held(**_):
    while held:
        held.pop()()


@app.task(bind=True, name="numbered")
def numbered(self):
    if self.request.retries < 2:
        raise self.retry(countdown=0)
    return self.request.headers["number"]


@app.task(bind=True, base=WithTenant)
def page(self, number, tenant=None):
    if number < 2:
        raise self.retry(kwargs={"number": number + 1}, countdown=0)
    return [number, tenant]


@app.task(bind=True, base=Hurried, autoretry_for=(KeyError,), default_retry_delay=3600)
def hurried(self):
    if not self.request.retries:
        raise KeyError
    return self.request.delivery_info["routing_key"]


@app.task(bind=True, base=Deferred)
def deferred(self, was_held=False):
    if not self.request.retries:
        raise self.retry(countdown=0)
    return was_held


@app.task
def record(value):
    with open("recorded", "a") as file:
        print(value, file=file)
    return value
