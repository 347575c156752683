"""Bootsteps, and the blueprint that orders, starts and stops them. Users import these from `celeriac.bootsteps`.

A worker has two sets of bootsteps, each in a *blueprint*: ``app.steps["worker"]`` and ``app.steps["consumer"]``. The
methods of a bootstep get the *parent* of their set, which is the worker or the consumer object of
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
"""The names of Celery's own bootsteps. They stand for parts of the node that exist before any user bootstep starts."""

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
    """The bootsteps that start before this one and stop after it, as classes or dotted names. Added as needed."""
    last: bool = False
    """Whether the bootstep starts after all bootsteps without this flag."""
    enabled: bool = True
    conditional: bool = False
    """Marks a bootstep whose `include_if` may return False. For documentation only."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if not vars(cls).get("name"):
            cls.name = f"{cls.__module__}.{cls.__qualname__}"

    def __init__(self, parent: Any, **options: Any) -> None:
        pass

    @property
    def alias(self) -> str:
        """The short name of the bootstep."""
        return label_of(self)

    def include_if(self, parent: Any) -> bool:
        """Return whether this worker uses the bootstep. The default returns `enabled`."""
        return self.enabled

    def include(self, parent: Any) -> bool:
        """Call `create` if the bootstep is used, and return whether it is."""
        if not self.include_if(parent):
            return False
        self.create(parent)
        return True

    def create(self, parent: Any) -> Any:
        """Create and return the bootstep's service, if it has one."""

    def instantiate(self, name: Any, *args: Any, **kwargs: Any) -> Any:
        """Call the class or function with this dotted name, and return the result."""
        return (pkgutil.resolve_name(name) if isinstance(name, str) else name)(*args, **kwargs)

    def info(self, parent: Any) -> Mapping[str, Any] | None:
        """Return entries to add to the reply to ``inspect stats``."""

    def __repr__(self) -> str:
        return f"<bootstep: {self.alias}>"


class StartStopStep(Step):
    """A bootstep that starts before the worker takes tasks and stops with it.

    Its methods run in the node process, on the thread for user code. By default they start and stop `obj`.
    """

    obj: Any = None
    """What `create` returned."""

    def include(self, parent: Any) -> bool:
        """Call `create` and add the bootstep to ``parent.steps`` if it is used, and return whether it is."""
        if not self.include_if(parent):
            return False
        self.obj = self.create(parent)
        parent.steps.append(self)
        return True

    def start(self, parent: Any) -> Any:
        """Start the bootstep. An exception ends the worker before it takes a task."""
        return self.obj.start() if self.obj else None

    def close(self, parent: Any) -> Any:
        """Prepare to stop. Called on all bootsteps of a blueprint before the first one is stopped."""

    def stop(self, parent: Any) -> Any:
        """Stop the bootstep. An exception is logged, and the other bootsteps are still stopped."""
        return self.obj.stop() if self.obj else None

    def terminate(self, parent: Any) -> Any:
        """Stop the bootstep in a cold shutdown. The default calls ``obj.terminate()`` if that exists, else `stop`."""
        return self.obj.terminate() if hasattr(self.obj, "terminate") else self.stop(parent)


def label_of(bootstep: Step | type[Step]) -> str:
    """Return the short name of a bootstep or its class."""
    return bootstep.label or bootstep.name.rpartition(".")[2]


def built_in_name(bootstep: Any) -> str | None:
    """Return the short name of the built-in bootstep that a class or dotted name stands for, or None."""
    dotted = bootstep if isinstance(bootstep, str) else getattr(bootstep, "name", "")
    if not isinstance(dotted, str) or not dotted.startswith(_BUILT_IN_PACKAGES):
        return None
    name = dotted.replace(":", ".").rpartition(".")[2]  # "Pool" for "celery.worker.components:Pool"
    name = "Autoscaler" if name == "WorkerComponent" else name
    return name if any(name in names for names in BUILT_IN.values()) else None


def requirements_of(bootstep: type[Step]) -> list[Any]:
    """Return the entries of a bootstep's `requires`, which may also be a single class or name."""
    requires: Any = bootstep.requires
    return [requires] if isinstance(requires, (str, type)) else list(requires or ())


def resolve_bootsteps(given: Iterable[Any], where: str) -> dict[type[Step], list[type[Step]]]:
    """Return the given bootsteps and all that they require in starting order, each with its direct requirements.

    Built-in bootsteps are left out. Independent bootsteps are ordered by name. `where` names the source of the
    bootsteps in error messages, such as ``app.steps["worker"]``.

    Raises:
        ImproperlyConfigured: An entry is not a bootstep, or bootsteps require each other.
    """
    needs: dict[type[Step], list[type[Step]]] = {}
    todo = _load_all(given, where)
    while todo:
        bootstep = todo.pop()
        if bootstep not in needs:
            needs[bootstep] = _load_all(requirements_of(bootstep), f"requires of the bootstep {bootstep.name}")
            todo += needs[bootstep]

    # A bootstep with `last` comes after all bootsteps that do not have it.
    by_name = sorted(needs, key=lambda bootstep: bootstep.name)
    others = [bootstep for bootstep in by_name if not bootstep.last]
    graph = {bootstep: [*needs[bootstep], *(others if bootstep.last else ())] for bootstep in by_name}
    try:
        return {bootstep: needs[bootstep] for bootstep in graphlib.TopologicalSorter(graph).static_order()}
    except graphlib.CycleError as exc:
        cycle = " -> ".join(label_of(bootstep) for bootstep in reversed(exc.args[1]))
        raise ImproperlyConfigured(
            f"{where}: these bootsteps wait for each other: {cycle}; remove one from `requires`, or remove `last`"
        ) from None


def _load_all(entries: Iterable[Any], where: str) -> list[type[Step]]:
    steps: list[type[Step]] = []
    for entry in entries:
        if built_in_name(entry):
            continue
        try:
            bootstep = pkgutil.resolve_name(entry) if isinstance(entry, str) else entry
        except (ImportError, AttributeError, ValueError) as exc:
            raise ImproperlyConfigured(f"{where}: {entry!r} cannot be imported ({exc}); correct the name") from exc
        if not (isinstance(bootstep, type) and issubclass(bootstep, Step)):
            raise ImproperlyConfigured(f"{where}: {entry!r} is not a bootstep; give a subclass of bootsteps.Step")
        steps.append(bootstep)
    return sorted(steps, key=lambda bootstep: bootstep.name)


class Blueprint:
    """A set of bootsteps that are started in the order of their requirements and stopped in reverse.

    Args:
        bootsteps: Step classes or their dotted names, in addition to `default_steps`.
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
        """The name of the bootstep whose `start` is running."""
        self._started: list[Any] = []
        self._stopped = threading.Event()

    def __getitem__(self, name: str) -> Step:
        return self.steps[name]

    def apply(self, parent: Any, **options: Any) -> Blueprint:
        """Create the bootsteps. Those that can be started add themselves to the list ``parent.steps``.

        Raises:
            ImproperlyConfigured: The bootsteps cannot be ordered, or one of them raised.
        """
        for cls in resolve_bootsteps(self.types, self.name):
            try:
                self.steps[cls.name] = cls(parent, **options)
            except Exception as exc:
                raise _failure(cls, "__init__", exc) from exc
            self.order.append(self.steps[cls.name])
        for bootstep in self.order:
            try:
                bootstep.include(parent)
            except Exception as exc:
                raise _failure(bootstep, "create", exc) from exc
        return self

    def start(self, parent: Any) -> None:
        """Start the bootsteps in order.

        Raises:
            ImproperlyConfigured: A bootstep raised. `stop` stops those that had started.
        """
        self.state = RUN
        self._stopped.clear()
        for bootstep in parent.steps:
            log.debug("starting the bootstep %s", bootstep.alias, extra={"action": "step_starting"})
            self.starting = bootstep.name
            try:
                bootstep.start(parent)
            except Exception as exc:
                raise _failure(bootstep, "start", exc) from exc
            self._started.append(bootstep)
        self.starting = ""

    def send_all(self, parent: Any, method: str, reverse: bool = True, args: Sequence[Any] = ()) -> None:
        """Call ``method(parent, *args)`` on each started bootstep that has it. Exceptions are logged."""
        for bootstep in self._started[:: -1 if reverse else 1]:
            try:
                if hasattr(bootstep, method):
                    getattr(bootstep, method)(parent, *args)
            except SystemExit as exc:
                parent.hub.on_exit(exc)
            except Exception:
                log.exception("%s() of the bootstep %s raised", method, bootstep.name, extra={"action": "step_failed"})

    def close(self, parent: Any) -> None:
        """Call `close` on the started bootsteps."""
        self.send_all(parent, "close", reverse=False)

    def stop(self, parent: Any, close: bool = True, terminate: bool = False) -> None:
        """Call `close`, then `stop` or `terminate`, then `shutdown` on the started bootsteps. Idempotent."""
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
        """Stop the started bootsteps and start them again."""
        self.send_all(parent, "stop")
        self._started.clear()
        self.start(parent)

    def join(self, timeout: float | None = None) -> None:
        """Wait up to `timeout` seconds until the bootsteps have stopped."""
        self._stopped.wait(timeout)

    def info(self, parent: Any) -> dict[str, Any]:
        """Return the merged results of the started bootsteps' `info`."""
        return {name: value for bootstep in self._started for name, value in (bootstep.info(parent) or {}).items()}

    def human_state(self) -> str:
        """Return the state as a word."""
        return {RUN: "running", CLOSE: "closing", TERMINATE: "terminating"}.get(self.state or 0, "initializing")


def _failure(bootstep: Step | type[Step], method: str, exc: BaseException) -> ImproperlyConfigured:
    """Log the traceback of a bootstep's exception, and return the error that ends the worker."""
    log.error("%s() of the bootstep %s raised", method, bootstep.name, exc_info=exc, extra={"action": "step_failed"})
    return ImproperlyConfigured(
        f"the bootstep {bootstep.name} raised {exc!r} in {method}(); correct the bootstep, or remove it from app.steps"
    )
