"""An app that records its hooks. Each scenario has its own tasks, so that a task's name identifies a call."""

import os
from types import SimpleNamespace

from celery import Celery, Task, signals
from celery.utils.dispatch import Signal
from celery.worker.request import Request
from click import Option
from recorder import record, recording

SCENARIOS = """plain options declared by-name failure retry autoretry link replace chain group chord expired
    eager eager-apply eager-failure eager-retry eager-chain eager-group eager-chord direct direct-retry""".split()
HOOKS = "before_start on_success on_failure on_retry after_return"
OVERRIDES = "apply_async apply __call__ retry replace on_replace shadow_name signature update_state"
REQUEST_HOOKS = "on_accepted on_success on_failure on_retry"
SIGNALS = {name: signal for name, signal in vars(signals).items() if isinstance(signal, Signal)}


def name_of(owner, *_):
    return owner.type if isinstance(owner, Request) else owner.name


def router(*args, **kwargs):
    record("router", args[0], args, kwargs)


def receiver_of(name):
    def receive(signal, sender, **kwargs):
        if isinstance(sender, Task):
            record(name, sender.name, (), kwargs, sender=sender, current=sender.request)
        elif name == "task_received":
            record(name, kwargs["request"].type, (), kwargs)
        elif name == "task_sent" or name.endswith("_publish"):
            record(name, sender, (), kwargs, sender=sender)
        else:  # the worker's own objects are compared in another test
            plain = {
                key: value if isinstance(value, (str, int, type(None))) else object()
                for key, value in dict(kwargs, sender=sender).items()
            }
            record(name, "worker", (), plain)

    return receive


# An override makes every call take another path, so the other hooks are also recorded without any.
if os.environ["RECORDED"] == "overrides":
    app = recording(Celery, "send_task", lambda _, name, *__: name)("jobs")
    Base = recording(Task, f"{HOOKS} {OVERRIDES}", name_of, lambda task: {"current": task.request})
else:
    app = Celery("jobs", task_routes=[router])
    Base = recording(Task, HOOKS, name_of, lambda task: {"current": task.request})
Base.Request = recording(Request, REQUEST_HOOKS, name_of, prefix="Request.")
app.user_options["preload"].add(Option(["--region"], default="north"))
for name, signal in SIGNALS.items():
    if (
        name != "setup_logging" or os.environ["RECORDED"] == "overrides"
    ):  # a receiver prevents the later logging signals
        signal.connect(receiver_of(name), weak=False)


def body(self, value, action=None):
    record("run", self.name, (value, action), current=self.request)
    if action == "progress":
        self.update_state(state="HALF", meta={"done": 1})
    if action == "replace":
        return self.replace(app.tasks[self.name.replace("first", "second")].s(value))
    if action == "fail" or (action == "fail once" and not self.request.retries):
        raise KeyError("no")
    if action == "retry" and not self.request.retries:
        try:
            raise KeyError("again")
        except KeyError:
            raise self.retry(countdown=0)
    if action == "retry" and self.request.retries == 1:
        raise self.retry(exc=KeyError("once more"), countdown=0, kwargs={"value": 7, "action": "retry by position"})
    if action == "retry by position":
        raise self.retry(args=(8, None), exc=KeyError("again"), countdown=0)
    return value


def on_error(request, exc, traceback):
    record("errback", request.task, (request, exc, traceback))


def tasks_of(scenario):
    options = {
        "declared": {"queue": "other", "time_limit": 90, "soft_time_limit": 80, "priority": 3, "expires": 600},
        "autoretry": {"autoretry_for": (KeyError,), "default_retry_delay": 0},
    }.get(scenario, {})
    roles = ("first", "second", "third")
    return SimpleNamespace(
        **{role: app.task(name=f"{scenario}.{role}", base=Base, bind=True, **options)(body) for role in roles}
    )


errback = app.task(on_error)
TASKS = {scenario: tasks_of(scenario) for scenario in SCENARIOS}
