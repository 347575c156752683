"""Assembly of a node. Every kind of worker (supervised, solo and embedded) gets its node from `build_node`."""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

from msgspec import Struct

from celeriac.model.clock import SystemClock
from celeriac.model.errors import ImproperlyConfigured
from celeriac.model.policy import TaskPolicy
from celeriac.model.run import Runnable
from celeriac.pools.pool import HostedPool
from celeriac.worker.config import UNREACHABLE, UNREACHABLE_HINT, WorkerApp, WorkerConfig
from celeriac.worker.control.service import make_control_service
from celeriac.worker.events.gossip import make_emitter
from celeriac.worker.mail import FailureMailer
from celeriac.worker.node.loop import Node
from celeriac.worker.node.permits import require_state_store
from celeriac.worker.node.startup import log_broker_notices, open_stores, retry_until_available, revive_known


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
    waits_for_broker: bool = True
    """Whether startup waits for an unavailable broker instead of raising."""


@contextmanager
def build_node(app: WorkerApp, config: WorkerConfig, tasks: Mapping[str, Runnable], host: NodeHost) -> Generator[Node]:
    """Connect to the broker and the result store, and yield a node that is ready to run. Disconnect on exit.

    Raises:
        ImproperlyConfigured: A store is misconfigured, or the worker's other processes could not reach it.
        OperationalError: A store is unavailable and `host.waits_for_broker` is false.
    """
    attempt: Callable[[Callable[[], Any]], Any] = retry_until_available if host.waits_for_broker else lambda act: act()
    require_state_store(app, tasks)
    broker: Any = app.make_broker()
    backend = app.make_backend()
    if not (broker.facts.shared or config.is_solo):
        raise ImproperlyConfigured(f"{UNREACHABLE}. {UNREACHABLE_HINT}")
    with ExitStack() as stores:
        if backend is not None:
            stores.callback(backend.close)
        stores.callback(broker.close)
        attempt(lambda: open_stores(broker, backend))
        pool: HostedPool = attempt(lambda: host.make_pool(broker))
        attempt(lambda: log_broker_notices(broker, config.queues))
        attempt(lambda: revive_known(broker, tasks))
        clock = SystemClock()
        control = make_control_service(config, app, tasks, broker, backend, clock, host.end_worker)
        node = Node(config, broker, backend, host.policies, pool, clock, control)
        node.set_state_store(app.make_state_store)
        node.set_emitter(make_emitter(config, app, broker, clock, control))
        if config.mails_failures:
            settings = app.conf.table(with_defaults=True, censored=False)
            node.mailer = FailureMailer(config.hostname, tasks, settings)
            stores.callback(node.mailer.close)
        if host.give_up is not None:
            node.set_give_up(host.give_up)
        yield node
