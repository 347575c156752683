"""The `Task` class: a function or class that can be sent, run and retried.

See `celeriac.worker.child.execute` for how each outcome of a run settles the task's message.
"""

# The import cycle is for type annotations only; runtime imports go one way.
# pyright: reportImportCycles=false

from __future__ import annotations

from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar

from celeriac.app.task_running import RunningTask
from celeriac.canvas.factories import Signs
from celeriac.client.calls import Calls
from celeriac.model.context import Context, Run, enter_run, get_current_run, leave_run
from celeriac.result import AsyncResult

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

P = ParamSpec("P")
R = TypeVar("R")
C = TypeVar("C")


class TaskBase(Calls[P, R], RunningTask, Signs[P, R], Generic[P, C, R]):
    """The base of all tasks, generic in the body's parameters `P`, its return type `C` and the task's result `R`.

    There is one instance per app and task name, so attributes set on `self` persist between runs in a process.
    """

    def run(self, *args: P.args, **kwargs: P.kwargs) -> C:
        """Run the task's body. Class-based tasks must override this method."""
        raise NotImplementedError(f"task {self.name} defines no run()")

    def bind(self, app: Celeriac) -> TaskBase[P, C, R]:
        """Bind the task to `app` and return it. The app calls this when it registers the task.

        Raises:
            TypeError: A task option has the wrong type.
            ValueError: A task option has an invalid value.
        """
        self._bind(app, self.run, None if type(self).__call__ is TaskBase.__call__ else self.__call__)
        return self

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> C:
        """Run the task's body directly in this process, like a plain function."""
        run = get_current_run()
        if run is not None and run.task is self and self._calls_itself and not run.context.get("_entered"):
            # An overriding __call__ delegated to this one, so this is still the run that the worker started.
            run.context.update(_entered=True)
            return self.run(*args, **kwargs)
        context = Context(args=args, kwargs=kwargs)
        token = enter_run(Run(self, context))
        try:
            return self.run(*args, **kwargs)
        finally:
            leave_run(token)

    def AsyncResult(self, task_id: str, **kwargs: Any) -> AsyncResult[R]:  # noqa: N802 - Celery's public name
        """Return the `AsyncResult` for a call of this task with the given id."""
        return AsyncResult(task_id, app=self.app, task_name=self.name, **kwargs)


class Task(TaskBase[P, R, R]):
    """A named unit of work. Create one with ``@app.task``, or subclass it and define `run`.

    ``Task[[int, str], bool]`` is a task that takes an int and a str and returns a bool.
    """


if TYPE_CHECKING:

    class CoroutineTask(TaskBase[P, Coroutine[Any, Any, R], R]):
        """A task whose body is a coroutine function. Calling it returns a coroutine, whose value is the result."""

else:
    CoroutineTask = Task
    """Alias of `Task` at run time; only type checkers distinguish the two."""
