"""Binding a task to an app and caching its resolved options."""

# The import cycle is for type annotations only; runtime imports go one way.
# pyright: reportImportCycles=false

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

from celeriac.client.options import (
    FROM_SETTINGS,
    HOOKS,
    ResolvedOptions,
    TaskOptions,
    check_task,
    error_classes,
    missing_attribute_message,
    resolve_options,
)
from celeriac.core.options import TASK_OPTIONS
from celeriac.core.prepare import ArgumentCheck
from celeriac.model.context import Context, context_for
from celeriac.model.policy import TaskPolicy
from celeriac.wire.arguments import TaskModels, may_name_models

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac
    from celeriac.app.task import Task


class BoundTask(TaskOptions):
    """A named task that is bound to an app."""

    app: Celeriac
    name: str
    _resolved: ResolvedOptions | None
    _policy: tuple[int, TaskPolicy] | None
    _calls_itself: bool
    """Whether the task's class overrides `__call__`."""
    _body: Callable[..., Any]
    _check_arguments: ArgumentCheck
    _checks_arguments: bool
    _models: TaskModels | None
    _read_models: Callable[[], TaskModels] | None
    """Reads the models from the annotations on first use; None afterwards."""
    _autoretry_for: tuple[type[BaseException], ...]
    _dont_autoretry_for: tuple[type[BaseException], ...]

    @classmethod
    def on_bound(cls, app: Celeriac) -> None:
        """Called once when the task is bound to `app`. Does nothing unless overridden."""

    def _bind(self, app: Celeriac, body: Callable[..., Any], call: Callable[..., Any] | None) -> None:
        """Bind the task to `app`. `call` is the class's own `__call__`, if it overrides it.

        Raises TypeError or ValueError for an invalid option.
        """
        self.app = app
        self._calls_itself = call is not None
        self._body = call or body
        function = getattr(body, "__func__", body)
        # A method's first parameter is the task, not an argument of the call.
        self._check_arguments = ArgumentCheck(function, self.name, skip_first=function is not body)
        self._models = None
        self._read_models = None
        if not getattr(self, "pydantic", False) and may_name_models(function):
            self._read_models = lambda: TaskModels(function, self.name, skip_first=function is not body)
            self._body = self._first_body(self._body)
        self._read_options()
        self.on_bound(app)

    def _read_options(self) -> None:
        self._resolved = None
        self._policy = None
        task = cast("Task[Any, Any]", self)
        check_task(task)
        checks = self.app.strict_typing if self.typing is None else self.typing
        self._checks_arguments = checks and not self._calls_itself
        self._autoretry_for = error_classes(task, "autoretry_for")
        self._dont_autoretry_for = error_classes(task, "dont_autoretry_for")
        self.throws = error_classes(task, "throws")
        self._find_hooks()

    _annotations: Any = None
    """The `task_annotations` value that `annotate` last applied."""

    def annotate(self) -> None:
        """Apply the setting `task_annotations` to this task, unless it is already applied.

        Raises:
            ImproperlyConfigured: The setting is malformed. An invalid option raises as in `Celeriac.task`.
        """
        given = self.app.conf["task_annotations"]
        if given is self._annotations:
            return
        object.__setattr__(self, "_annotations", given)
        if given:
            from celeriac.app.annotations import annotate  # imported lazily: rarely needed

            annotate(cast("Task[Any, Any]", self), given)
            self._read_options()

    def _first_body(self, body: Callable[..., Any]) -> Callable[..., Any]:
        """Return a wrapper for the first run, which checks for model annotations and then installs the final body."""

        def run(*args: Any, **kwargs: Any) -> Any:
            models = self.models()
            self._body = body if models is None else models.wrap(body)
            return self._body(*args, **kwargs)

        return run

    def models(self) -> TaskModels | None:
        """Return the converters for the models in the task's annotations, or None if there are none."""
        read = self._read_models
        if read is not None:
            found = read()
            self._models = found if found.has_parameters or found.result is not None else None
            self._read_models = None
        return self._models

    own_hooks: frozenset[str] = frozenset()
    """The names of the hooks that this task or its class overrides.

    They are detected when the task is bound and when a hook is set on the instance. A hook added to the class later is
    not called, unless it replaces another override.
    """

    def _find_hooks(self) -> None:
        own = {name for name in HOOKS if getattr(getattr(self, name), "__func__", None) is not vars(TaskOptions)[name]}
        object.__setattr__(self, "own_hooks", frozenset(own))

    def resolved(self) -> ResolvedOptions:
        """Return the task's effective options. Raises TypeError or ValueError for an invalid option."""
        resolved, app = self._resolved, self.app
        if resolved is None or resolved.version != app.conf.version + app.sender.generation:
            self.annotate()
            resolved = resolve_options(cast("Task[Any, Any]", self), app)
            object.__setattr__(self, "_resolved", resolved)
        return resolved

    @property
    def request(self) -> Context:
        """The context of the current run: id, args, retries and so on. Outside a run, that of a direct call."""
        return context_for(self)

    @property
    def backend(self) -> Any:
        """The app's result store."""
        return self.app.backend

    if not TYPE_CHECKING:  # hidden so that type checkers still report unknown attributes

        def __getattr__(self, name: str) -> Any:
            return self._from_settings(name)

    def _from_settings(self, name: str) -> Any:
        if name not in FROM_SETTINGS:
            if isinstance(getattr(type(self), name, None), property):
                return object.__getattribute__(self, name)  # the property failed; raise its own error
            raise AttributeError(missing_attribute_message(cast("Task[Any, Any]", self), name))
        resolved, app = self._resolved, self.app
        if resolved is None or resolved.version != app.conf.version + app.sender.generation:
            resolved = self.resolved()
            if name in self.__dict__:  # task_annotations has just set it on this task
                return self.__dict__[name]
        return resolved.from_settings[name]

    def __setattr__(self, name: str, value: Any) -> None:
        object.__setattr__(self, name, value)
        self._changed(name)

    def __delattr__(self, name: str) -> None:
        object.__delattr__(self, name)  # this is how a mock undoes its patch
        self._changed(name)

    def _changed(self, name: str) -> None:
        """Invalidate the cached values that depend on this attribute."""
        if name == "run" and self.__dict__.get("_calls_itself") is False:
            run = cast("Task[Any, Any]", self).run
            has_models = self._read_models is not None or self._models is not None
            self._body = self._first_body(run) if has_models else run
        elif name in TASK_OPTIONS:
            object.__setattr__(self, "_resolved", None)
            object.__setattr__(self, "_policy", None)
        elif name in HOOKS:
            self._find_hooks()

    def __reduce__(self) -> tuple[Any, ...]:
        from celeriac._state import task_named

        return (task_named, (self.name,))

    def __repr__(self) -> str:
        return f"<@task: {self.name} of {self.app.main or 'celeriac'}>"
