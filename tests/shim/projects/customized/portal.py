"""An app that replaces the components that large applications replace."""

import logging

from celery import Celery, Task, shared_task, signals
from celery.app import backends, trace
from celery.app.amqp import AMQP
from celery.app.log import Logging
from celery.apps.worker import Worker
from celery.backends.redis import RedisBackend
from celery.loaders.app import AppLoader
from celery.worker import state
from celery.worker.control import inspect_command

seen = []


@shared_task
def early():
    return early.flavour


class Tenant(AMQP):
    def as_task_v2(self, *args, **options):
        message = super().as_task_v2(*args, **options)
        message.headers["tenant"] = "acme"
        return message


class Loader(AppLoader):
    def read_configuration(self, env="CELERY_CONFIG_MODULE"):
        return {"task_default_queue": "portal"}

    def on_worker_init(self):
        seen.append("worker init")

    def on_task_init(self, task_id, task):
        seen.append("task init")


class Log(Logging):
    def setup_handlers(self, logger, logfile, format, colorize, **options):
        return super().setup_handlers(logger, logfile, "portal: %(message)s", colorize, **options)


class OwnRedis(RedisBackend):
    def _params_from_url(self, url, defaults):
        return {**super()._params_from_url(url, defaults), "client_name": "portal"}


backends.BACKEND_ALIASES["redis"] = "portal:OwnRedis"
app = Celery("portal", amqp=Tenant, loader=Loader, log="portal:Log")


@app.task(bind=True)
def describe(self):
    again = self.signature_from_request()
    formatter = logging.getLogger().handlers[0].formatter
    return [self.flavour, self.request.tenant, again.id == self.request.id, formatter._fmt, sorted(set(seen))]


@app.task(autoretry_for=(KeyError,), max_retries=1, default_retry_delay=1)
def flaky():
    raise KeyError("gone")


@app.task
def add(x, y):
    return x + y


@app.task
def traced():
    return [line for line in seen if line.startswith("portal.flaky")]


class Base(Task):
    flavour = "late base"


app.Task = Base


@signals.celeryd_after_setup.connect
def consume_more(instance, **_):
    seen.append(f"is a Worker: {isinstance(instance, Worker)}")
    instance.app.amqp.queues.select_add("extra")


@inspect_command()
def portal_state(panel):
    return [sorted(app.amqp.queues.consume_from), state.total_count["portal.add"], len(state.reserved_requests) < 9]


def build_tracer(name, task, *args, **options):
    """Instrument tasks as monitoring agents do."""
    run = task.run

    def watched(*args, **kwargs):
        try:
            return run(*args, **kwargs)
        except Exception as error:
            seen.append(f"{name} raised {type(error).__name__}")
            raise

    task.run = watched
    tracer = original(name, task, *args, **options)

    def around(uuid, args, kwargs, request):
        if name == "portal.flaky":
            seen.append(f"{name} try {request['retries']} of {request['tenant']}")
        return tracer(uuid, args, kwargs, request)

    return around


original, trace.build_tracer = trace.build_tracer, build_tracer
