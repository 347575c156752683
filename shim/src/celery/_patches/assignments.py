"""The attributes and options that a program assigns to its worker in `on_after_init` or `worker_init`.

Celery reads them after that signal, when Celeriac's worker already has its configuration. So each one that has changed
is applied to the configuration, or else stops the worker. That happens once, and a value that a bootstep or a mock
assigns later is only stored. The pool's size and limits are not listed here, because their attributes apply a value
themselves. Neither are those that only tune Celery's own worker, such as `optimization` and `timer_precision`.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from celeriac._core.model.errors import ImproperlyConfigured


def _with_events(worker: Any, **fields: Any) -> Any:
    return replace(worker.config, events=replace(worker.config.events, **fields))


def _with_heartbeat(worker: Any, _value: Any) -> Any:
    options = {name: worker.options.get(name) for name in ("heartbeat_interval", "without_heartbeat")}
    return _with_events(worker, heartbeat_s=worker.app._celeriac.worker_config(**options).events.heartbeat_s)


def _with_autoscale(worker: Any, sizes: Any) -> Any:
    config = worker.config
    pool, *others = config.policy.pools
    if pool.name == "solo" or (not sizes and pool.size_min is None):
        return config

    scaled = worker.app._celeriac.worker_config(pool=pool.class_path or pool.name, autoscale=sizes, start=config.start)
    policy = replace(config.policy, pools=(scaled.policy.pools[0], *others))
    return replace(config, policy=policy, autoscaler=scaled.autoscaler)


_FOLLOWED: Mapping[str, Callable[[Any, Any], Any]] = {
    "autoscale": _with_autoscale,
    "logfile": lambda worker, path: replace(worker.config, logfile=str(path) if path else None),
    "loglevel": lambda worker, level: replace(worker.config, loglevel=str(level or "WARNING")),
    "pool_restarts": lambda worker, is_on: replace(worker.config, pool_restarts=bool(is_on)),
    "redirect_stdouts": lambda worker, is_on: replace(worker.config, redirect_stdouts=bool(is_on)),
    "redirect_stdouts_level": lambda worker, level: replace(worker.config, redirect_stdouts_level=str(level)),
    "statedb": lambda worker, path: replace(worker.config, state_db=str(path or "")),
    "task_events": lambda worker, is_on: _with_events(worker, task_events=bool(is_on)),
}
"""For an attribute, the function that returns the worker's configuration with a new value."""
_FOLLOWED_OPTIONS: Mapping[str, Callable[[Any, Any], Any]] = {
    "autoscale": _with_autoscale,
    "heartbeat_interval": _with_heartbeat,
    "without_gossip": lambda worker, is_off: _with_events(worker, gossip=not is_off),
    "without_heartbeat": _with_heartbeat,
    "without_mingle": lambda worker, is_off: _with_events(worker, mingle=not is_off),
}
"""The same for the keys of ``worker.options`` that Celery's own bootsteps read."""
_REFUSED = {
    "autoscaler_cls": "set worker_autoscaler",
    "beat": "pass -B",
    "consumer_cls": 'add a bootstep to app.steps["consumer"]',
    "disable_rate_limits": "set worker_disable_rate_limits",
    "hostname": "pass -n",
    "pidfile": "pass --pidfile",
    "pool_cls": "pass -P or set worker_pool",
    "pool_start_method": "pass --pool-start-method",
    "purge": "pass --purge",
    "ready_callback": "connect a receiver to worker_ready",
    "schedule_filename": "pass --schedule",
    "scheduler": "pass --scheduler",
    "timer_cls": "use worker.timer in a bootstep",
}
"""What to do in place of assigning each of the other attributes. Of these, `beat` counts only as an option."""


def _value_in_effect(worker: Any, name: str) -> Any:
    """Return the value that an attribute in `_REFUSED` would have if nothing had been assigned to it."""
    values = {
        "autoscaler_cls": worker.config.autoscaler or "celery.worker.autoscale:Autoscaler",
        "beat": worker.beat is not None,
        "consumer_cls": "celery.worker.consumer:Consumer",
        "hostname": worker.config.hostname,
        "pool_start_method": "spawn" if worker.config.start == "exec" else "fork",
        "purge": worker.options.get("purge"),
        "ready_callback": worker.on_consumer_ready,
        "timer_cls": None,
    }
    return values[name] if name in values else _unassigned(worker, name)


def _unassigned(worker: Any, name: str) -> Any:
    """Return what the attribute of Celeriac's worker computes, whatever the instance or a subclass has under its name."""
    # Imported lazily, because importing that module loads the patches that use this one.
    from celeriac.worker.bootsteps.controller import WorkController

    return vars(WorkController)[name].__get__(worker)


def _comparable(name: str, value: Any) -> Any:
    """Return a value in one of its equivalent forms: a class in place of its name, and None for any false value."""
    if name.endswith("_cls") and isinstance(value, str):
        from celery.concurrency import get_implementation

        with suppress(ImportError, AttributeError, ValueError):
            return get_implementation(value) if name == "pool_cls" else pkgutil.resolve_name(value)
    return value or None


def follow_assignments(worker: Any, attributes: Mapping[str, Any], options: Mapping[str, Any]) -> None:
    """Apply the attributes and the options that were assigned. Raises ImproperlyConfigured for one that cannot be."""
    for assigned, changes in ((attributes, _FOLLOWED), (options, _FOLLOWED_OPTIONS)):
        for name, change in changes.items():
            if name in assigned:
                worker.config = change(worker, assigned[name])

    # Celery reads some attributes only for the feature that they configure.
    unread = {"beat"}
    if worker.beat is None:
        unread |= {"schedule_filename", "scheduler"}
    if worker.config.policy.pools[0].size_min is None:
        unread.add("autoscaler_cls")

    read = {name: value for name, value in attributes.items() if name not in unread}
    if "beat" in options:
        read["beat"] = bool(options["beat"])

    for name, advice in _REFUSED.items():
        if name in read and _comparable(name, read[name]) != _comparable(name, _value_in_effect(worker, name)):
            raise ImproperlyConfigured(
                f"the worker's {name} was assigned in worker_init or on_after_init, where it has no effect; {advice}"
            )
