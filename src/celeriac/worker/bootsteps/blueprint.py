"""Bootsteps, and the blueprint that orders, starts and stops them. Users import these from `celeriac.bootsteps`.

A *bootstep*, here just *step*, is Celery's way for an application to add a component of its own to a worker. A worker
has two sets of steps, each in a *blueprint*: ``app.steps["worker"]`` and ``app.steps["consumer"]``. The methods of a
step get the *parent* of their set, which is the worker or the consumer object of
`celeriac.worker.bootsteps.controller`.
"""

from __future__ import annotations

import graphlib
import logging
import pkgutil
import threading
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from celeriac._core.model.errors import ImproperlyConfigured

log = logging.getLogger("celeriac.worker")

# The states of a started blueprint: running, stopping and stopped.
RUN = 1
CLOSE = 2
TERMINATE = 3

BUILT_IN: Mapping[str, Sequence[str]] = {
    "worker": ("Timer", "Hub", "Pool", "Autoscaler", "StateDB", "Beat", "Consumer"),
    "consumer": (
        "Connection", "Events", "Mingle", "Gossip", "Heart", "Tasks", "Control", "DelayedDelivery", "Agent", "Evloop",
    ),
}  # fmt: skip
"""The names of Celery's own steps. They stand for parts of the node that exist before any user step starts."""

_BUILT_IN_PACKAGES = ("celery.worker.", "celeriac.worker.")


class Step:
    """A component that is created with the worker. Add the class to ``app.steps["worker"]`` or ``["consumer"]``.

    `__init__`, `include_if` and `create` run once in the worker's main process, before it forks. Use `StartStopStep`
    for a component that must be started and stopped.

    Args:
        parent: The worker or its consumer.
        **options: The worker's options, including those from ``app.user_options``.
    """

    name: str = f"{__name__}.Step"
    """A unique name. Defaults to the dotted name of the class."""
    label: str | None = None
    """A short name for log lines and graphs. Defaults to the last part of `name`."""
    requires: Collection[Any] = ()
    """The steps that start before this one and stop after it, as classes or dotted names. They are added as needed."""
    last: bool = False
    """Whether the step starts after all steps without this flag."""
    enabled: bool = True
    conditional: bool = False
    """Marks a step whose `include_if` may return False. For documentation only."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if not vars(cls).get("name"):
            cls.name = f"{cls.__module__}.{cls.__qualname__}"

    def __init__(self, parent: Any, **options: Any) -> None:
        pass

    @property
    def alias(self) -> str:
        """The short name of the step."""
        return label_of(self)

    def include_if(self, parent: Any) -> bool:
        """Return whether this worker uses the step. The default returns `enabled`."""
        return self.enabled

    def include(self, parent: Any) -> bool:
        """Call `create` if the step is used, and return whether it is."""
        if not self.include_if(parent):
            return False
        self.create(parent)
        return True

    def create(self, parent: Any) -> Any:
        """Create and return the step's service, if it has one."""

    def instantiate(self, name: Any, *args: Any, **kwargs: Any) -> Any:
        """Call the class or function with this dotted name, and return the result."""
        return (pkgutil.resolve_name(name) if isinstance(name, str) else name)(*args, **kwargs)

    def info(self, parent: Any) -> Mapping[str, Any] | None:
        """Return entries to add to the reply to ``inspect stats``."""

    def __repr__(self) -> str:
        return f"<step: {self.alias}>"


class StartStopStep(Step):
    """A step that starts before the worker takes tasks and stops with it.

    Its methods run in the node process, on the thread for user code. By default they start and stop `obj`.
    """

    obj: Any = None
    """What `create` returned."""

    def include(self, parent: Any) -> bool:
        """Call `create` and add the step to ``parent.steps`` if it is used, and return whether it is."""
        if not self.include_if(parent):
            return False
        self.obj = self.create(parent)
        parent.steps.append(self)
        return True

    def start(self, parent: Any) -> Any:
        """Start the step. An exception ends the worker before it takes a task."""
        return self.obj.start() if self.obj else None

    def close(self, parent: Any) -> Any:
        """Prepare to stop. Called on all steps of a blueprint before the first one is stopped."""

    def stop(self, parent: Any) -> Any:
        """Stop the step. An exception is logged, and the other steps are still stopped."""
        return self.obj.stop() if self.obj else None

    def terminate(self, parent: Any) -> Any:
        """Stop the step in a cold shutdown. The default calls ``obj.terminate()`` if that exists, else `stop`."""
        return self.obj.terminate() if hasattr(self.obj, "terminate") else self.stop(parent)


def label_of(step: Step | type[Step]) -> str:
    """Return the short name of a step or its class."""
    return step.label or step.name.rpartition(".")[2]


def built_in_name(step: Any) -> str | None:
    """Return the short name of the built-in step that a class or dotted name stands for, or None."""
    dotted = step if isinstance(step, str) else getattr(step, "name", "")
    if not isinstance(dotted, str) or not dotted.startswith(_BUILT_IN_PACKAGES):
        return None
    name = dotted.replace(":", ".").rpartition(".")[2]  # "Pool" for "celery.worker.components:Pool"
    name = "Autoscaler" if name == "WorkerComponent" else name
    return name if any(name in names for names in BUILT_IN.values()) else None


def requirements_of(step: type[Step]) -> list[Any]:
    """Return the entries of a step's `requires`, which may also be a single class or name."""
    requires: Any = step.requires
    return [requires] if isinstance(requires, (str, type)) else list(requires or ())


def resolve_steps(given: Iterable[Any], where: str) -> dict[type[Step], list[type[Step]]]:
    """Return the given steps and all that they require in starting order, each with its direct requirements.

    Built-in steps are left out. Independent steps are ordered by name. `where` names the source of the steps in error
    messages, such as ``app.steps["worker"]``.

    Raises:
        ImproperlyConfigured: An entry is not a step, or steps require each other.
    """
    needs: dict[type[Step], list[type[Step]]] = {}
    todo = _load_all(given, where)
    while todo:
        step = todo.pop()
        if step not in needs:
            needs[step] = _load_all(requirements_of(step), f"requires of the step {step.name}")
            todo += needs[step]

    # A step with `last` comes after all steps that do not have it.
    by_name = sorted(needs, key=lambda step: step.name)
    others = [step for step in by_name if not step.last]
    graph = {step: [*needs[step], *(others if step.last else ())] for step in by_name}
    try:
        return {step: needs[step] for step in graphlib.TopologicalSorter(graph).static_order()}
    except graphlib.CycleError as exc:
        cycle = " -> ".join(label_of(step) for step in reversed(exc.args[1]))
        raise ImproperlyConfigured(
            f"{where}: these steps wait for each other: {cycle}; remove one from `requires`, or remove `last`"
        ) from None


def _load_all(entries: Iterable[Any], where: str) -> list[type[Step]]:
    steps: list[type[Step]] = []
    for entry in entries:
        if built_in_name(entry):
            continue
        try:
            step = pkgutil.resolve_name(entry) if isinstance(entry, str) else entry
        except (ImportError, AttributeError, ValueError) as exc:
            raise ImproperlyConfigured(f"{where}: {entry!r} cannot be imported ({exc}); correct the name") from exc
        if not (isinstance(step, type) and issubclass(step, Step)):
            raise ImproperlyConfigured(f"{where}: {entry!r} is not a step; give a subclass of bootsteps.Step")
        steps.append(step)
    return sorted(steps, key=lambda step: step.name)


class Blueprint:
    """A set of steps that are started in the order of their requirements and stopped in reverse.

    Args:
        steps: Step classes or their dotted names, in addition to `default_steps`.
        name: The name used in errors and log lines.
    """

    name = "blueprint"
    default_steps: Collection[Any] = ()

    def __init__(self, steps: Iterable[Any] | None = None, name: str | None = None) -> None:
        self.name = name or self.name
        self.types = {*(steps or ()), *self.default_steps}
        self.steps: dict[str, Step] = {}
        """The instances by name, after `apply`."""
        self.order: list[Step] = []
        self.state: int | None = None
        """None before `start`, then `RUN`, `CLOSE` and `TERMINATE`."""
        self.starting = ""
        """The name of the step whose `start` is running."""
        self._started: list[Any] = []
        self._stopped = threading.Event()

    def __getitem__(self, name: str) -> Step:
        return self.steps[name]

    def apply(self, parent: Any, **options: Any) -> Blueprint:
        """Create the steps. Those that can be started add themselves to the list ``parent.steps``.

        Raises:
            ImproperlyConfigured: The steps cannot be ordered, or one of them raised.
        """
        for cls in resolve_steps(self.types, self.name):
            try:
                self.steps[cls.name] = cls(parent, **options)
            except Exception as exc:
                raise _failure(cls, "__init__", exc) from exc
            self.order.append(self.steps[cls.name])
        for step in self.order:
            try:
                step.include(parent)
            except Exception as exc:
                raise _failure(step, "create", exc) from exc
        return self

    def start(self, parent: Any) -> None:
        """Start the steps in order.

        Raises:
            ImproperlyConfigured: A step raised. `stop` stops those that had started.
        """
        self.state = RUN
        self._stopped.clear()
        for step in parent.steps:
            log.debug("starting the step %s", step.alias, extra={"action": "step_starting"})
            self.starting = step.name
            try:
                step.start(parent)
            except Exception as exc:
                raise _failure(step, "start", exc) from exc
            self._started.append(step)
        self.starting = ""

    def send_all(self, parent: Any, method: str, reverse: bool = True, args: Sequence[Any] = ()) -> None:
        """Call ``method(parent, *args)`` on each started step that has it. Exceptions are logged."""
        for step in self._started[:: -1 if reverse else 1]:
            try:
                if hasattr(step, method):
                    getattr(step, method)(parent, *args)
            except SystemExit as exc:
                parent.hub.on_exit(exc)
            except Exception:
                log.exception("%s() of the step %s raised", method, step.name, extra={"action": "step_failed"})

    def close(self, parent: Any) -> None:
        """Call `close` on the started steps."""
        self.send_all(parent, "close", reverse=False)

    def stop(self, parent: Any, close: bool = True, terminate: bool = False) -> None:
        """Call `close`, then `stop` or `terminate`, then `shutdown` on the started steps. Idempotent."""
        if self.state != RUN:
            return
        self.state = CLOSE
        if close:
            self.close(parent)
        self.send_all(parent, "terminate" if terminate else "stop")
        self.send_all(parent, "shutdown")
        self._started.clear()
        self.state = TERMINATE
        self._stopped.set()

    def restart(self, parent: Any) -> None:
        """Stop the started steps and start them again."""
        self.send_all(parent, "stop")
        self._started.clear()
        self.start(parent)

    def join(self, timeout: float | None = None) -> None:
        """Wait up to `timeout` seconds until the steps have stopped."""
        self._stopped.wait(timeout)

    def info(self, parent: Any) -> dict[str, Any]:
        """Return the merged results of the started steps' `info`."""
        return {name: value for step in self._started for name, value in (step.info(parent) or {}).items()}

    def human_state(self) -> str:
        """Return the state as a word."""
        return {RUN: "running", CLOSE: "closing", TERMINATE: "terminating"}.get(self.state or 0, "initializing")


def _failure(step: Step | type[Step], method: str, exc: BaseException) -> ImproperlyConfigured:
    """Log the traceback of a step's exception, and return the error that ends the worker."""
    log.error("%s() of the step %s raised", method, step.name, exc_info=exc, extra={"action": "step_failed"})
    return ImproperlyConfigured(
        f"the step {step.name} raised {exc!r} in {method}(); correct the step, or remove it from app.steps"
    )
