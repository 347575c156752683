"""The worker and consumer objects that bootsteps, custom commands and signal receivers are given.

Code that is written for Celery expects its objects ``worker`` and ``consumer``, with attributes such as ``qos``,
``heart`` and ``gossip``. The classes here offer those names, but claim and run no tasks themselves. They pass each
request on to the running node, through `NodeAccess`.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, cast

from msgspec.structs import replace

from celeriac._core.model.advice.unsupported import MissingAttributeHints
from celeriac._core.model.runs.run import Runnable
from celeriac._core.runtime.signals import heartbeat_sent
from celeriac._core.system.processes import resource_usage
from celeriac.worker.autoreload import Reloader
from celeriac.worker.autoscale import Autoscaler, PoolScaling, PoolSize
from celeriac.worker.bootsteps.blueprint import Blueprint, built_in_name, requirements_of
from celeriac.worker.bootsteps.hub import Hub
from celeriac.worker.bootsteps.notifier import TaskNotifier
from celeriac.worker.config import WorkerApp, WorkerConfig
from celeriac.worker.control.snapshot import ClaimedTask, NodeSnapshot
from celeriac.worker.request import Request
from celeriac.worker.start_check import StartCheck

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac


class NodeAccess(Protocol):
    """What user code can ask of a running node, from any thread but the node's own."""

    scaling: PoolScaling

    def snapshot(self) -> NodeSnapshot:
        """Return the node's current state."""
        ...

    def command(self, name: str, **arguments: Any) -> Any:
        """Run a built-in remote command on this node and return its reply."""
        ...

    def prefetch_count(self) -> int:
        """Return the number of messages that the default pool may hold, or 0 for no limit."""
        ...

    def set_prefetch_count(self, count: int) -> None:
        """Fix that number. 0 restores the configured prefetch."""
        ...

    def set_rate_limits(self, rates: Mapping[str, Any]) -> None:
        """Give the tasks these values of `rate_limit`, by name. Raises ValueError for an invalid one."""
        ...

    def send_event(self, kind: str, fields: Mapping[str, Any]) -> None:
        """Publish an event, if the broker can broadcast."""
        ...

    def end_worker(self) -> None:
        """Start a warm shutdown. Idempotent."""
        ...


class WorkController(MissingAttributeHints):
    """The worker, as worker bootsteps get it. It is created in the main process, and the node has a copy.

    Bootsteps may set attributes of their own on it.

    Args:
        app: The worker's app.
        hostname: The node name.
        options: The command-line options by name, including those from ``app.user_options``.
    """

    app: Celeriac
    config: WorkerConfig
    notifier: TaskNotifier
    """Set by `create_bootsteps`."""
    _relay_signal: Callable[..., None] | None = None
    """In a forked test worker, repeats a call of `notifier` in the test's process."""
    _start_check: StartCheck | None = None
    """Set only by the ``worker`` command."""

    _alternatives: ClassVar[Mapping[str, str]] = {
        "statedb": "keep your own state in a file or a database",
        "process_task": "send the task, or call task.apply() to run it in this process",
        "reload": "use the remote command pool_restart, or send SIGHUP",
    }

    def __init__(self, app: WorkerApp, hostname: str, options: Mapping[str, Any] | None = None) -> None:
        self.app = cast("Celeriac", app)
        self.options: dict[str, Any] = {**(options or {}), "hostname": hostname}
        self.hostname = hostname
        self.created_at = time.time()

        self.hub = Hub()
        self.timer = self.hub.timer
        self.steps: list[Any] = []
        """The bootsteps that are started and stopped, in starting order."""
        self.blueprint = Blueprint()
        self.consumer = WorkerConsumer(self)

        self.reloader: Reloader | None = None
        """Restarts the worker. None for a worker that is embedded in another program."""
        self.node: NodeAccess | None = None
        """The node, in its own process and in a main process that runs tasks."""
        self.main_pid = 0
        """The process to which signals for the whole worker are sent, or 0 for an embedded worker."""

    def create_bootsteps(self, config: WorkerConfig, tasks: Mapping[str, Runnable]) -> None:
        """Create the app's bootsteps, once its tasks are imported and `config` is final.

        Raises:
            ImproperlyConfigured: A bootstep or the `Request` of a task is invalid, or a bootstep raised.
        """
        self.config = config
        self.consumer.heart.interval = config.events.heartbeat_s
        for name, parent in (("worker", self), ("consumer", self.consumer)):
            parent.blueprint = Blueprint(self.app.steps[name], f'app.steps["{name}"]')
            parent.blueprint.apply(parent, **self.options)
        self._follow_changes()

        # The notifier is created after the bootsteps, because a bootstep may replace the hooks of the class `Request`.
        self.notifier = TaskNotifier(self.config, tasks, self.consumer)
        # A bootstep that requires Celery's bootstep `Gossip` makes the node listen to the events of other workers.
        if any(
            built_in_name(entry) == "Gossip"
            for bootstep in self.consumer.steps
            for entry in requirements_of(type(bootstep))
        ):
            self.config = replace(self.config, events=replace(config.events, gossip=True))

    def _rename(self, hostname: str) -> None:
        """Change the node name of a worker that has no configuration yet."""
        self.hostname = hostname
        self.options["hostname"] = hostname
        self.consumer.hostname = hostname
        self.consumer.event_dispatcher.hostname = hostname

    def _follow_changes(self) -> None:
        """Apply to `config` what user code has changed in the app meanwhile. Only `AppWorker` does that."""

    def _follow_assignments(self, attributes: Mapping[str, Any], options: Mapping[str, Any]) -> None:
        """Apply what was assigned in `on_after_init` and `worker_init`. Only the compatibility package does that."""

    def _refuse_late_content(self) -> None:
        """Raise ImproperlyConfigured if `accept_content` has lost a format since it was read, as `AppWorker` does."""

    def _reselect_queues(self, queues: Iterable[str]) -> tuple[str, ...]:
        """Return `queues` with the changes of ``app.queue_selection`` since the last call, as `AppWorker` does."""
        return tuple(queues)

    @property
    def concurrency(self) -> int:
        """The number of tasks that the default pool was configured to run at once."""
        pool = self.config.policy.pools[0]
        return pool.children * pool.slots

    @property
    def pool(self) -> PoolSize:
        """The size of the default pool, with ``num_processes``, ``grow()`` and ``shrink()``.

        As in Celery, it is None until the worker has started, for example in a bootstep's ``__init__``.
        """
        return cast("PoolSize", None) if self.node is None else self.node.scaling.pool

    @property
    def autoscaler(self) -> Autoscaler | None:
        """The autoscaler, or None without ``--autoscale`` and until the worker has started."""
        return None if self.node is None else self.node.scaling.autoscaler

    @property
    def active_requests(self) -> list[Request]:
        """The tasks that are running now."""
        return self._requests(self.running_node().snapshot().running)

    @property
    def reserved_requests(self) -> list[Request]:
        """The tasks that the worker holds, including those that are running."""
        snapshot = self.running_node().snapshot()
        return self._requests((*snapshot.running, *snapshot.waiting))

    def stats(self) -> dict[str, Any]:
        """Return what ``inspect stats`` shows, without the entries of bootsteps."""
        stats: dict[str, Any] = self.running_node().command("stats")
        return stats

    def info(self) -> dict[str, Any]:
        """Return the entries ``total``, ``pid``, ``clock`` and ``uptime`` of `stats`."""
        stats = self.stats()
        return {key: stats[key] for key in ("total", "pid", "clock", "uptime")}

    def rusage(self) -> dict[str, Any]:
        """Return the resource usage of this process, with the field names of getrusage(2) less ``ru_``."""
        return resource_usage()

    def on_consumer_ready(self, consumer: WorkerConsumer) -> None:
        """Hook for subclasses: called just before `worker_ready` is sent."""

    def stop(self) -> None:
        """Start a warm shutdown of the worker, as SIGTERM does."""
        self.running_node().end_worker()

    def running_node(self) -> NodeAccess:
        """Return the node. Raises RuntimeError in the main process, for example in a bootstep's ``__init__``."""
        if self.node is None:
            raise RuntimeError("the worker has not started yet; do this in the start() method of a bootstep")
        return self.node

    def _requests(self, claimed: Sequence[ClaimedTask]) -> list[Request]:
        return [self.notifier.describe(one) for one in claimed if one.head.task in self.notifier.tasks]

    def __repr__(self) -> str:
        return f"<Worker: {self.hostname} ({self.blueprint.human_state()})>"

    def __str__(self) -> str:
        return self.hostname


class WorkerConsumer(MissingAttributeHints):
    """The worker's consumer, as consumer bootsteps get it. Bootsteps may set attributes of their own on it.

    The node reconnects to the broker by itself, so consumer bootsteps are not restarted after an outage.
    """

    _alternatives: ClassVar[Mapping[str, str]] = {
        "connection": "use app.connection_for_read(), or a ConsumerStep to consume messages",
        "task_consumer": "use add_task_queue() and cancel_task_queue()",
        **dict.fromkeys(("strategies", "update_strategies", "on_task_message"), "use task_received or Task.Request"),
        **dict.fromkeys(("task_buckets", "bucket_for_task"), "set task.rate_limit and call reset_rate_limits()"),
    }

    def __init__(self, controller: WorkController) -> None:
        self.controller = controller
        self.app = controller.app
        self.hostname = controller.hostname
        self.hub = controller.hub
        self.timer = controller.timer
        self.qos = Prefetch(controller)
        self.steps: list[Any] = []
        self.blueprint = Blueprint()
        self.event_dispatcher = NodeEventDispatcher(controller)
        self.heart = Heart(self.event_dispatcher)
        self.gossip = GossipHooks()

    @property
    def pool(self) -> PoolSize:
        """The same as ``worker.pool``."""
        return self.controller.pool

    def call_soon(self, callback: Callable[..., object], *args: Any) -> None:
        """Call ``callback(*args)`` on the thread for user code."""
        self.hub.call_soon(callback, *args)

    def add_task_queue(
        self, queue: str, exchange: str | None = None, exchange_type: str | None = None, routing_key: str | None = None
    ) -> None:
        """Start taking tasks from a queue. Raises ValueError if the worker cannot."""
        binding = {"exchange": exchange, "exchange_type": exchange_type, "routing_key": routing_key}
        reply = self.controller.running_node().command("add_consumer", queue=queue, **binding)
        if "error" in reply:
            raise ValueError(reply["error"])

    def cancel_task_queue(self, queue: str) -> None:
        """Stop taking tasks from a queue. Reserved tasks still run."""
        self.controller.running_node().command("cancel_consumer", queue=queue)

    def reset_rate_limits(self) -> None:
        """Apply the current `rate_limit` of every task, unless `worker_disable_rate_limits` is set.

        Raises:
            ValueError: One of them is not a rate.
        """
        if not self.app.conf["worker_disable_rate_limits"]:
            rates = {name: task.rate_limit for name, task in self.app.tasks.items()}
            self.controller.running_node().set_rate_limits(rates)

    def notify_heartbeat(self) -> None:
        """Have `heartbeat_sent` sent on the thread for user code."""
        if heartbeat_sent.receivers:
            self.hub.notify(heartbeat_sent.send, self.heart)

    def notify_gossip(self, hook: str, other: object) -> None:
        """Have the functions of a hook of `gossip`, such as ``node_join``, called on the thread for user code."""
        for callback in tuple(getattr(self.gossip, hook)):
            self.hub.notify(callback, other)

    def __repr__(self) -> str:
        return f"<Consumer: {self.hostname} ({self.blueprint.human_state()})>"


class Prefetch:
    """The type of ``consumer.qos``: how many messages the default pool may hold, including those of running tasks.

    Unless the prefetch is configured, the node adapts it to the run time of the tasks, so there is no fixed number to
    show. `value` then reports four messages for each slot. Setting or changing the number ends that adaptation.
    """

    def __init__(self, controller: WorkController) -> None:
        self._controller = controller
        self._lock = threading.Lock()

    @property
    def value(self) -> int:
        """The number of messages, or 0 for no limit. Assigning it calls `set`."""
        return self._controller.running_node().prefetch_count()

    @value.setter
    def value(self, count: int) -> None:
        self.set(count)

    def set(self, pcount: int) -> int:
        """Fix the number of messages, and return it. 0 restores the configured prefetch.

        Raises:
            ValueError: It is negative or not an integer.
        """
        if type(pcount) is not int or pcount < 0:
            raise ValueError(f"the prefetch count is {pcount!r}; use an integer of 0 or more")
        self._controller.running_node().set_prefetch_count(pcount)
        return pcount

    def increment_eventually(self, n: int = 1) -> int:
        """Raise the number by `n` unless there is no limit, and return it."""
        return self._change(max(n, 0))

    def decrement_eventually(self, n: int = 1) -> int:
        """Lower the number by `n`, at most to 1, unless there is no limit, and return it."""
        return self._change(-n)

    def update(self) -> int:
        """Return `value`. Every change has been sent to the node already."""
        return self.value

    def _change(self, difference: int) -> int:
        with self._lock:
            count = self.value
            return self.set(max(1, count + difference)) if count else 0


class NodeEventDispatcher:
    """The type of ``consumer.event_dispatcher``."""

    def __init__(self, controller: WorkController) -> None:
        self._controller = controller
        self.hostname = controller.hostname

    def send(self, type: str, **fields: Any) -> None:  # noqa: A002 - Celery's name
        """Publish an event of this worker, such as ``send("worker-warm", entries=12)``."""
        self._controller.running_node().send_event(type, fields)


class Heart:
    """The sender of `heartbeat_sent`. `interval` is in seconds, or None if heartbeats are off."""

    def __init__(self, eventer: NodeEventDispatcher) -> None:
        self.eventer = eventer
        self.interval: float | None = None


class GossipHooks:
    """The type of ``consumer.gossip``. Add functions to ``on.node_join``, ``on.node_leave`` and ``on.node_lost``.

    Each is called with the other worker's state. A bootstep that uses these must require the bootstep ``Gossip``.
    """

    def __init__(self) -> None:
        self.on = self
        self.node_join: set[Callable[[Any], object]] = set()
        self.node_leave: set[Callable[[Any], object]] = set()
        self.node_lost: set[Callable[[Any], object]] = set()
        self.state: Any = None
        """The cluster state that gossip maintains, or None if gossip is off."""
