"""Assigns each attribute and option that Celery reads after `worker_init`, and checks what becomes of the worker."""

from operator import attrgetter
from unittest import mock

from celery import Celery, signals
from celery.exceptions import ImproperlyConfigured

FOLLOWED = [
    ("loglevel", "DEBUG", "loglevel", "DEBUG"),
    ("logfile", "own.log", "logfile", "own.log"),
    ("max_memory_per_child", 9000, "memory_per_child_max_kib", 9000),
    ("max_tasks_per_child", 7, "tasks_per_child_max", 7),
    ("pool_restarts", True, "pool_restarts", True),
    ("redirect_stdouts", False, "redirect_stdouts", False),
    ("redirect_stdouts_level", "ERROR", "redirect_stdouts_level", "ERROR"),
    ("soft_time_limit", 7, "policy.soft_time_limit_s", 7),
    ("statedb", "state", "state_db", "state"),
    ("task_events", True, "events.task_events", True),
]
FOLLOWED_OPTIONS = [
    ("heartbeat_interval", 7, "events.heartbeat_s", 7),
    ("without_gossip", False, "events.gossip", True),
    ("without_heartbeat", True, "events.heartbeat_s", None),
    ("without_mingle", True, "events.mingle", False),
]
REFUSED = [
    ("autoscaler_cls", "celery.worker.autoscale:Autoscaler", "own:Scaler", "worker_autoscaler"),
    ("consumer_cls", "celery.worker.consumer:Consumer", "own:Consumer", "bootstep"),
    ("disable_rate_limits", False, True, "worker_disable_rate_limits"),
    ("hostname", "one@host", "two@host", "-n"),
    ("pidfile", None, "own.pid", "--pidfile"),
    ("pool_cls", "prefork", "threads", "-P"),
    ("pool_start_method", "fork", "spawn", "--pool-start-method"),
    ("purge", False, True, "--purge"),
    ("ready_callback", mock.sentinel.same, print, "worker_ready"),
    ("schedule_filename", "schedule", "other", "--schedule"),
    ("scheduler", None, "own:Scheduler", "--scheduler"),
    ("timer_cls", None, "own:Timer", "worker.timer"),
]
"""The name, the value that it has, another value, and a part of the advice."""
FEATURES = {"autoscale": (2, 1), "beat": True, "schedule_filename": "schedule"}


def create(attributes=(), options=(), signal=signals.worker_init, **arguments):
    def assign(sender, instance=None, **_):
        worker = instance or sender
        worker.options.update(options)
        for name, value in dict(attributes).items():
            setattr(worker, name, worker.on_consumer_ready if value is mock.sentinel.same else value)

    signal.connect(assign)
    try:
        return Celery().Worker(hostname="one@host", pool_start_method="fork", mingle=True, **arguments)
    finally:
        signal.disconnect(assign)


def refusal(*args, **arguments):
    try:
        create(*args, **arguments)
    except ImproperlyConfigured as error:
        return str(error)
    return ""


for name, value, field, expected in FOLLOWED:
    assert attrgetter(field)(create({name: value}).config) == expected, name
for name, value, field, expected in FOLLOWED_OPTIONS:
    assert attrgetter(field)(create(options={name: value}).config) == expected, name
for scaled in (create({"autoscale": [3, 2]}), create(options={"autoscale": "3,2"})):
    pool = scaled.config.policy.pools[0]
    assert (pool.size, pool.size_min) == (3, 2)

for name, same, other, advice in REFUSED:
    create({name: same}, **FEATURES)
    create({name: other}, signal=signals.celeryd_init, **FEATURES)
    text = refusal({name: other}, **FEATURES)
    assert name in text, name
    assert advice in text, name
assert "-B" in refusal(options={"beat": True})

# Celery reads the first two only for features that this worker lacks, and the third means nothing here.
plain = create({"autoscaler_cls": "own:Scaler", "scheduler": "own:Scheduler", "optimization": "fair"})
with mock.patch.object(plain, "concurrency"), mock.patch.object(plain, "pool_cls"):
    pass
print("checked")
