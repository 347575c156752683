"""Assembly of a node. Every kind of worker (supervised and embedded) gets its node from `build_node`."""

from __future__ import annotations

import threading
from collections.abc import Callable, Generator, Mapping
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec import Struct
from msgspec.structs import replace

from celeriac.model.clock import SystemClock
from celeriac.model.errors import ImproperlyConfigured
from celeriac.model.policy import TaskPolicy
from celeriac.model.run import Runnable
from celeriac.pools.pool import HostedPool
from celeriac.worker.config import UNREACHABLE, UNREACHABLE_HINT, ProbeOptions, WorkerConfig
from celeriac.worker.control.handlers import CommandHandlers
from celeriac.worker.control.service import make_control_service
from celeriac.worker.events.gossip import make_emitter
from celeriac.worker.node.loop import Node
from celeriac.worker.node.permits import require_state_store
from celeriac.worker.node.startup import log_broker_notices, open_stores, retry_until_available, revive_known
from celeriac.worker.observers.history import start_recorder
from celeriac.worker.observers.mail import FailureMailer
from celeriac.worker.steps.controller import WorkController
from celeriac.worker.steps.lifecycle import UserComponents

if TYPE_CHECKING:
    from celeriac.worker.probes import ProbeServer


class NodeHost(Struct, frozen=True):
    """What differs between the kinds of worker that run a node."""

    make_pool: Callable[[Any], HostedPool]
    """Returns the node's children, given the open broker."""
    policies: Mapping[str, TaskPolicy]
    """The policies of the registered tasks, by name."""
    end_worker: Callable[[], object]
    """Starts a warm shutdown of the whole worker."""
    give_up: Callable[[], object] | None = None
    """Ends a node that cannot continue. By default, its process exits."""
    tell_main: Callable[[str, str, int], object] | None = None
    """If the main process sends the signals about the worker's life, passes it those of `worker_shutting_down`."""


@contextmanager
def build_node(worker: WorkController, tasks: Mapping[str, Runnable], host: NodeHost) -> Generator[Node]:
    """Connect to the broker and the result store, start the bootsteps, and yield a node that is ready to run.

    On exit, disconnect and then stop the bootsteps, so that a slow step cannot keep a message from other workers.

    Raises:
        ImproperlyConfigured: A store is misconfigured, or the worker's other processes could not reach it, or a
            bootstep raised.
        OperationalError: A store is unavailable for longer than `startup_outage_max_s`.
    """
    app, config = worker.app, worker.config
    attempt: Callable[[Callable[[], Any]], Any] = partial(retry_until_available, config.startup_outage_max_s)
    require_state_store(app, tasks)
    broker: Any = app.make_broker()
    backend = app.make_backend()
    if not (broker.facts.shared or config.is_solo):
        raise ImproperlyConfigured(f"{UNREACHABLE}. {UNREACHABLE_HINT}")
    with ExitStack() as user_code, ExitStack() as stores:
        probes = None if config.probes is None else user_code.enter_context(_serve_probes(config.probes, tasks))
        if backend is not None:
            stores.callback(backend.close)
        stores.callback(broker.close)
        attempt(lambda: open_stores(broker, backend))
        pool: HostedPool = attempt(lambda: host.make_pool(broker))
        attempt(lambda: log_broker_notices(broker, config.queues))
        attempt(lambda: revive_known(broker, tasks))
        clock = SystemClock()
        commands = CommandHandlers(config, app, tasks, broker, backend)
        control = make_control_service(config, app, commands, broker, clock, host.end_worker)
        scaled = _with_prefetch_scale(config, broker.facts.prefetch_scale)
        node = Node(scaled, broker, backend, host.policies, pool, clock, control)
        commands.post, commands.scaling, commands.reloader = node.post, node.scaling, worker.reloader
        node.set_state_store(app.make_state_store)
        emitter = make_emitter(config, app, broker, clock, control)
        node.set_emitter(emitter)
        if config.mails_failures:
            settings = app.conf.table(with_defaults=True, censored=False)
            node.mailer = FailureMailer(config.hostname, tasks, settings)
            stores.callback(node.mailer.close)
        node.history = start_recorder(config, app)
        if node.history is not None:
            stores.callback(node.history.close)
        if host.give_up is not None:
            node.set_give_up(host.give_up)
        components = UserComponents(worker, node, commands, emitter, host.end_worker, host.tell_main)
        if control is not None:
            control.set_user_code(components)
        if probes is not None:
            node.metrics = probes.metrics
            probes.watch(node.status, broker)
            stores.callback(probes.stop_watching)
        stopping = threading.Event()
        stores.callback(stopping.set)
        node.scaling.start(worker, stopping)
        if config.autoreload and worker.reloader is not None:
            threading.Thread(target=worker.reloader.watch, args=(stopping,), name="autoreload", daemon=True).start()
        user_code.callback(components.stop)
        components.start()
        yield node


def _with_prefetch_scale(config: WorkerConfig, scale: float) -> WorkerConfig:
    policy = config.policy
    return replace(
        config, policy=replace(policy, reserve_s=policy.reserve_s * scale, hand_back_s=policy.hand_back_s * scale)
    )


def _serve_probes(options: ProbeOptions, tasks: Mapping[str, Runnable]) -> closing[ProbeServer]:
    from celeriac.worker.probes import ProbeServer  # imported lazily: http.server is slow to import

    return closing(ProbeServer(options, tasks))
