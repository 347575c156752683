"""A backend for Django's task API, `django.tasks`, or before Django 6 for the package django-tasks.

Each Django task is also a Celeriac task, named by its module path. Its outcome is an ordinary result. Django's
`TaskResult` has further data, such as the queue, the start time and the workers that have run the task. The code keeps
that data in a dictionary called `fields`, which is stored under a key of the result backend. The sender also puts its
part of the fields into a message header, so that the worker has them even if the backend stores no keys.
"""

from __future__ import annotations

import importlib
import logging
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import datetime
from functools import lru_cache
from inspect import Parameter, Signature
from types import ModuleType
from typing import Any

import django
from django.conf import settings
from django.utils import timezone
from django.utils.module_loading import import_string

from celeriac._client.protocols import AppLike
from celeriac._core.model import states
from celeriac._core.model.calls.introspection import signature_of
from celeriac._core.model.errors import BackendError
from celeriac._core.model.ids import random_id, with_checksum
from celeriac._core.model.stores.priorities import LEVELS, NORMAL
from celeriac._core.wire.sealing import seal, unseal
from celeriac._core.wire.serialization.serializers import JSON
from celeriac._settings.serializers import sealing_of
from celeriac._state import get_current_app
from celeriac.app.decorators import shared_task
from celeriac.app.task import Task

log = logging.getLogger("celeriac.django")

_PACKAGE = "django.tasks" if django.VERSION[0] >= 6 else "django_tasks"
_api = importlib.import_module(f"{_PACKAGE}.base")
_backends = importlib.import_module(f"{_PACKAGE}.backends.base")
_signals = importlib.import_module(f"{_PACKAGE}.signals")
_exceptions = importlib.import_module(f"{_PACKAGE}.exceptions")
_normalize = import_string(f"{'django.utils.json' if django.VERSION[0] >= 6 else 'django_tasks.utils'}.normalize_json")
_HEADER = "django_task"
_OWN_NUMBERING = frozenset({"redis", "amqp"})
"""The brokers on which the meaning of a numeric priority depends on the configuration."""
_registered: dict[str, Any] = {}
"""Each Django task by its name, with the options of its definition. A copy from ``task.using()`` may have others."""


class CeleriacBackend(_backends.BaseTaskBackend):  # type: ignore[misc,name-defined]
    """Sends Django's tasks through the current app. Name it as ``BACKEND`` in the setting ``TASKS``."""

    supports_defer = True
    supports_priority = True
    supports_async_task = True

    @property
    def supports_get_result(self) -> bool:
        """Whether the app's result backend stores results."""
        return bool(get_current_app()._celeriac.result_consumer.keeps_keys())

    def validate_task(self, task: Any) -> None:
        """Check a task and register it with every app. Django calls this when the task is defined."""
        super().validate_task(task)
        _register(task)

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Send a task and return its `TaskResult`. Raises as `Task.apply_async` does."""
        self.validate_task(task)

        task_id = with_checksum(random_id())
        args = _normalize(args)
        kwargs = _normalize(kwargs)
        header = _header(task, self.alias)

        options = _routing(task)
        fields = {**header, "args": args, "kwargs": kwargs, "worker_ids": []}
        if task.run_after:
            options["eta"] = task.run_after.astimezone()
        app = get_current_app()
        if task.priority and _has_levels(app):
            options["priority"] = _level(task.priority)

        # The call asks for the default queue, but the task was defined with another. None would select that other
        # queue, so the default queue is named.
        if options["queue"] is None and _registered[task.module_path].queue_name != "default":
            options["queue"] = app.conf["task_default_queue"]

        _save(app, task_id, fields)  # first, because the worker updates it
        headers = {_HEADER: JSON.dumps(header).decode()}
        app.tasks[task.module_path].apply_async(args, kwargs, task_id=task_id, headers=headers, **options)

        result = _result(task_id, fields, task)
        _signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> Any:
        """Return the current `TaskResult`. Raises TaskResultDoesNotExist for an unknown or expired id."""
        app = get_current_app()
        fields = _load(app, str(result_id))
        if fields is None:
            raise _exceptions.TaskResultDoesNotExist(result_id)

        meta = app.backend.get_task_meta(str(result_id))
        if meta["status"] in states.READY_STATES and not fields["worker_ids"]:
            fields = _load(app, str(result_id)) or fields  # it may have started and ended between the two reads

        result = _result(str(result_id), fields)
        if meta["status"] in states.READY_STATES:
            done_at = datetime.fromisoformat(meta["date_done"]).timestamp() if meta["date_done"] else None
            if meta["status"] == states.SUCCESS:
                _finish(result, done_at, value=meta["result"])
            else:
                _finish(result, done_at, error=meta["result"], traceback=meta["traceback"] or "")
        return result


def _register(task: Any) -> None:
    if task.module_path not in _registered:
        _registered[task.module_path] = task
        options: dict[str, Any] = {"typing": False, "ignore_result": False, "store_eager_result": True}
        shared_task(name=task.module_path, bind=True, **options, **_routing(task))(_body(task))


def register_imported_tasks() -> None:
    """Register the Django tasks of all imported modules, whichever backend they are defined for."""
    _search_modules(len(sys.modules))


@lru_cache(maxsize=1)
def _search_modules(_count: int) -> None:
    """Do as `register_imported_tasks`. The argument makes the cache repeat the search only after further imports."""
    for module in list(sys.modules.values()):
        # `isinstance` and `vars` would load lazy objects and lazy modules.
        if type(module) is ModuleType:
            for value in list(vars(module).values()):
                if _api.Task in type(value).__mro__:
                    _register(value)


def _defined(path: str) -> Any:
    """Return the Django task with a name. Raises ImportError if its module has none."""
    if path not in _registered:  # the reader of a result need not have imported it
        importlib.import_module(path.rpartition(".")[0])
        register_imported_tasks()
    if path not in _registered:
        raise ImportError(f"{path} is not a task in this process; import the module that makes it one")
    return _registered[path]


def _header(task: Any, backend: str) -> dict[str, Any]:
    """Return the fields of a `TaskResult` that the sender sets, except the arguments."""
    run_after = task.run_after.timestamp() if task.run_after else None
    header = {"path": task.module_path, "backend": backend, "queue": task.queue_name, "priority": task.priority}
    return header | {"run_after": run_after, "enqueued_at": timezone.now().timestamp()}


def _routing(task: Any) -> dict[str, Any]:
    """Return the call options for a task's queue and priority."""
    # Brokers have different numeric scales, and rank a task without a priority differently. All know these names.
    priority = "normal"
    if task.priority > 0:
        priority = "high"
    elif task.priority < 0:
        priority = "low"
    return {"queue": None if task.queue_name == "default" else task.queue_name, "priority": priority}


def _has_levels(app: AppLike) -> bool:
    """Return whether calls go to a broker that orders them by the ten usual levels of priority."""
    if app.conf["task_always_eager"]:
        return False
    facts = app._celeriac.producer.facts()
    return facts.priorities == LEVELS and facts.name not in _OWN_NUMBERING


def _level(priority: int) -> int:
    """Return the level for a priority of Django other than 0: 6 to 9 in steps of 25, or 4 to 0 in steps of 20."""
    if priority > 0:
        return NORMAL + 1 + (int(priority) - 1) // 25
    return NORMAL + int(priority) // 20


def _body(task: Any) -> Callable[..., Any]:
    """Return the function of the Celeriac task for a Django task.

    It only calls `_run`. But it declares the parameters of the Django task's function, because options such as
    `ordered_by` refer to them by name.
    """

    def run(self: Task[Any, Any], /, *args: Any, **kwargs: Any) -> Any:
        return _run(self, *args, **kwargs)

    own = signature_of(task.func).parameters.values()
    bound = Parameter("__task", Parameter.POSITIONAL_ONLY)
    # Callers do not pass the context, so its parameter, which is the first, is left out.
    parameters = [one.replace(annotation=Parameter.empty) for one in own][int(task.takes_context) :]
    vars(run)["__signature__"] = Signature([bound, *parameters])
    return run


def _run(self: Task[Any, Any], /, *args: Any, **kwargs: Any) -> Any:
    """Run a Django task in a worker, and send Django's signals."""
    import traceback

    request = self.request
    now = timezone.now().timestamp()
    assert request.id is not None, "only a worker or an eager run calls this"

    defined = _registered[self.name]
    header = (request.headers or {}).get(_HEADER)
    # A task that was sent by its name, as the scheduler does, has no header.
    fields = JSON.loads(header.encode()) if header else _header(defined, defined.backend)
    fields |= {"path": self.name, "args": args, "kwargs": kwargs}  # a path from a message must never be imported
    fields |= {"started_at": now, "last_attempted_at": now, "worker_ids": [request.hostname]}

    try:
        # `worker_ids` has one entry for each attempt. A later attempt extends the list, and keeps the first start time.
        old = _load(self.app, request.id) if self.app._celeriac.result_consumer.keeps_keys() else None
        if old and old["worker_ids"]:
            fields |= {"started_at": old["started_at"], "worker_ids": [*old["worker_ids"], request.hostname]}
        _save(self.app, request.id, fields)
    except BackendError as exc:
        log.warning("Task %s[%s] runs without the status RUNNING: %s", self.name, request.id, exc)

    result = _result(request.id, fields)
    task = result.task
    sender = type(task.get_backend())
    _signals.task_started.send(sender, task_result=result)

    context = [_api.TaskContext(task_result=result)] if task.takes_context else []
    try:
        value = _normalize(task.call(*context, *args, **kwargs))
    except (Exception, SystemExit) as exc:
        # A worker that stops interrupts its tasks with subclasses of SystemExit, and those tasks run again.
        has_failed = isinstance(exc, Exception) or type(exc) is SystemExit
        if has_failed:
            _finish(result, timezone.now().timestamp(), error=exc, traceback=traceback.format_exc())
            _signals.task_finished.send(sender, task_result=result)
        raise

    _finish(result, timezone.now().timestamp(), value=value)
    _signals.task_finished.send(sender, task_result=result)
    return value


def _save(app: AppLike, task_id: str, fields: Mapping[str, Any]) -> None:
    """Store the fields of a `TaskResult`, if the backend stores keys.

    They expire after `result_expires`, counted from the task's `run_after` if that is in the future. They include the
    arguments, so `seal` encrypts them if the task is encrypted, and signs them if the app signs.
    """
    if app._celeriac.result_consumer.keeps_keys():
        ttl_s = app.conf.seconds("result_expires")
        delay_s = max((fields["run_after"] or 0) - timezone.now().timestamp(), 0)
        store = app._celeriac.result_consumer.keys()
        hidden = app.tasks[fields["path"]]._celeriac.policy.hidden
        sealing = sealing_of(app.conf, is_encrypted=hidden is not None and hidden.is_all)
        value = seal(sealing, ("Django task", task_id), JSON.dumps(fields))
        with _with_messages(app):
            store.set(f"django-task:{task_id}", value, ttl_s and ttl_s + delay_s)


def _load(app: AppLike, task_id: str) -> Any:
    store = app._celeriac.result_consumer.keys()
    with _with_messages(app):
        (value,) = store.get_many([f"django-task:{task_id}"])
    if value is None:
        return None
    return JSON.loads(unseal(sealing_of(app.conf), ("Django task", task_id), value))


def _with_messages(app: AppLike) -> AbstractContextManager[None]:
    """Return a block in which the result backend uses the transaction that messages are published in, if it can."""
    transactions = app._celeriac.producer.transactions()
    return nullcontext() if transactions is None else transactions.joined()


def _moment(at: float | None) -> datetime | None:
    return (
        None if at is None else datetime.fromtimestamp(at, timezone.get_fixed_timezone(0) if settings.USE_TZ else None)
    )


def _result(task_id: str, fields: Mapping[str, Any], task: Any = None) -> Any:
    """Return the `TaskResult` of a task that has not finished."""
    options = {"priority": fields["priority"], "queue_name": fields["queue"], "backend": fields["backend"]}
    return _api.TaskResult(
        task=task or _defined(fields["path"]).using(run_after=_moment(fields["run_after"]), **options),
        id=task_id,
        status=_api.TaskResultStatus.RUNNING if fields["worker_ids"] else _api.TaskResultStatus.READY,
        finished_at=None,
        errors=[],
        **{name: _moment(fields.get(name)) for name in ("enqueued_at", "started_at", "last_attempted_at")},
        **{name: fields[name] for name in ("args", "kwargs", "backend", "worker_ids")},
    )


def _finish(result: Any, at: float | None, value: Any = None, error: Any = None, traceback: str | None = None) -> None:
    """Record an outcome in a `TaskResult`, which is frozen. It is a failure if there is a `traceback`."""
    status = _api.TaskResultStatus.SUCCESSFUL if traceback is None else _api.TaskResultStatus.FAILED
    for name, field in (("status", status), ("finished_at", _moment(at)), ("_return_value", value)):
        object.__setattr__(result, name, field)
    if traceback is not None:
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        result.errors.append(_api.TaskError(exception_class_path=path, traceback=traceback))
