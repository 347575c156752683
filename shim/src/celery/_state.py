"""The current app, the current task and the workers of this process.

Celery keeps the current app in `_tls`, and the running tasks in `_task_stack` and ``task.request_stack``. Programs use
these objects directly, so they exist here as views of Celeriac's context variables. Celeriac has no such stacks. It has
one current `Run`, which holds a task and its request, and whose `parent` is the run that it is nested in.
"""

import os
from collections.abc import Callable, Iterator
from typing import Any

from celeriac._core.model.runs.context import Context, Run, enter_run, get_current_run, set_current_run
from celeriac._core.runtime.signals import worker_init, worker_process_init
from celeriac._state import (
    current_app,
    current_task,
    get_context_app,
    get_current_app,
    get_current_task,
    get_current_worker_task,
    get_default_app,
    register_app_callback,
    set_context_app,
)
from celeriac._state import register_app as _register_app  # noqa: F401 - the name that programs use
from celeriac._state import set_current as _set_current_app  # noqa: F401 - the name that programs use
from celeriac._state import set_default as set_default_app
from celeriac.result.in_tasks import is_join_refused as task_join_will_block  # noqa: F401 - the name that programs use

__all__ = [
    "app_or_default",
    "connect_on_app_finalize",
    "current_app",
    "current_task",
    "get_current_app",
    "get_current_task",
    "get_current_worker_task",
    "set_default_app",
]

workers: dict[Any, Any] = {}
"""The latest worker that this process has created, with its app as the key. There is at most one entry."""
parent_node: list[str] = []
"""The name of the worker, as the only entry, if this process is one of its children."""
_main_pid = [0]
"""The id of the process that created that worker, as the only entry. A process with another id is a child."""


def app_or_default(app: Any = None) -> Any:
    """Return `app`, or the current app if it is None."""
    return get_current_app() if app is None else app


def connect_on_app_finalize(callback: Callable[[Any], object]) -> Callable[[Any], object]:
    """Call `callback` with each app once that is finalized, and return it."""

    def connect(app: Any) -> None:
        if app.finalized:
            callback(app)
        else:  # a callback that reads `app.tasks` now would finalize an app that is not configured yet
            app.on_after_finalize.connect_first(lambda sender, **_: callback(sender))

    register_app_callback(connect)
    return callback


class _ThreadState:
    """A view of the app that was made current in this thread or coroutine. It is None if the default app applies."""

    current_app = property(lambda _: get_context_app(), lambda _, app: set_context_app(app))


_tls = _ThreadState()


def __getattr__(name: str) -> Any:
    """Return `default_app`: the app for threads without a current one, or None."""
    if name == "default_app":
        return get_default_app()
    raise AttributeError(name)


@worker_init.connect
def _remember_worker(sender: Any, **_: Any) -> None:
    workers.clear()
    workers[getattr(sender, "app", None)] = sender
    _main_pid[0] = os.getpid()


@worker_process_init.connect
def _remember_node(sender: str, **_: Any) -> None:
    if os.getpid() != _main_pid[0]:
        parent_node[:] = [sender]


class RequestStack:
    """``task.request_stack``: a view of the task's runs in this thread or coroutine."""

    def __init__(self, task: Any) -> None:
        self._task = task

    @property
    def top(self) -> Context | None:
        """The task's current request, or None if it is not running."""
        return next(self.requests(), None)

    @property
    def stack(self) -> list[Context]:
        """The task's requests, with the current one last."""
        return _Requests(self)

    def requests(self) -> Iterator[Context]:
        """Yield the task's requests, beginning with the current one."""
        run = get_current_run()
        while run is not None:
            if run.task is self._task:
                yield run.context
            run = run.parent

    def push(self, obj: Context) -> None:
        """Make `obj` the task's current request."""
        enter_run(Run(self._task, obj))

    def pop(self) -> Context | None:
        """Undo the last `push`, and return its request."""
        request = self.top
        _leave_run()
        return request


class _Requests(list[Context]):
    """``request_stack.stack``: a copy of the requests, whose `clear` also pops them. Tests call it to clean up."""

    def __init__(self, stack: RequestStack) -> None:
        super().__init__(reversed([*stack.requests()]))
        self._stack = stack

    def clear(self) -> None:
        while self._stack.top is not None:
            self._stack.pop()
        super().clear()


class _TaskStack:
    """A view of the tasks that are running in this thread or coroutine."""

    @property
    def top(self) -> Any:
        """The current task, or None."""
        return get_current_task()

    def push(self, obj: Any) -> None:
        """Make `obj` the current task, with the request that it has now."""
        enter_run(Run(obj, obj.request))

    def pop(self) -> Any:
        """Undo the last `push`, and return its task."""
        task = self.top
        _leave_run()
        return task


_task_stack = _TaskStack()
push_current_task = _task_stack.push
pop_current_task = _task_stack.pop


def _leave_run() -> None:
    run = get_current_run()
    if run is not None:
        set_current_run(run.parent)
