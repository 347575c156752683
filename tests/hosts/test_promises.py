"""The shop of `support.shop` keeps the promises through a failover, with the settings of the guide "High availability".

The seed decides the jobs, the other incidents, and the moment of the fault. The clients, the workers and the scheduler
share one host, which can reach every server that is not silent.
"""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

import pytest

from hosts.network import Network
from hosts.servers import Postgres, RabbitMq, Sentinel
from support.apps.promise_jobs import Entry, Recorder
from support.shop.checker import fail_on_breach
from support.shop.plans import BUSY, chosen_seeds, draw_plan_with_failover
from support.shop.program import Play
from support.waiting import SCALE, eventually

pytestmark = [pytest.mark.proof, pytest.mark.timeout(1800)]  # the first run installs the servers

_LAG_S = 1.5 * SCALE
_LEASE_S = 6.0 * SCALE
"""The default."""
_MOVE_S = 10.0
"""By then, every process has moved to a server that has taken over."""
_RABBITMQ_MOVE_S = 35.0
"""The same, counted from the fault."""
_STALL_S = 360.0
"""If the end of a debounced run could not be stored, the equal calls that wait for it go on after five minutes. A delay
queue of RabbitMQ repeats an unconfirmed message after three."""
_PLAY_S_MAX = 3 * _STALL_S

Failover = Callable[..., AbstractContextManager[None]]


@pytest.fixture(params=chosen_seeds(range(2)))
def failover(request: pytest.FixtureRequest, network: Network, record_property) -> Failover:
    """A context manager that plays a seed. Its block runs when the failover is due, and the history is checked after it."""

    @contextmanager
    def play_around_block(broker: str, backend: str, **settings: object) -> Iterator[None]:
        plan = draw_plan_with_failover(request.param, BUSY)
        play = Play(plan, broker, backend, lag_s=_LAG_S, lease_s=_LEASE_S, stall_s=_STALL_S, settings=settings)
        recorder = Recorder(network.folder)

        host = network.add("shop")
        host.environment |= play.environment()
        host.start(sys.executable, *play.prepare(network.folder))
        program = network.processes[-1]

        def due_failover() -> Entry | None:
            assert program.poll() is None, host.output()
            return next((entry for entry in recorder.entries() if entry.action == "failover"), None)

        begun = eventually(due_failover, 4 * BUSY.duration_s, "the failover is due")
        yield
        recorder.end(begun)

        assert program.wait(_PLAY_S_MAX) == 0, host.output()
        history = play.history(network.folder)
        counts = Counter((each.action, each.outcome) for each in history.operations)
        record_property("jobs", len(history.jobs))
        record_property("work_done", counts["work", "done"])
        record_property("sends_in_doubt", counts["send", "in doubt"])
        record_property("marked", sum(each.is_marked for each in history.operations))
        fail_on_breach(plan.seed, history, network.folder)

    return play_around_block


def test_the_shop_on_sentinel_loses_its_master(network: Network, failover: Failover):
    servers = Sentinel(network)
    with failover(servers.url, servers.backend_url):
        servers.master.power_off()
        servers.await_election()
        time.sleep(_MOVE_S)


def test_the_shop_on_sentinel_has_its_master_in_the_minority(network: Network, failover: Failover):
    """The shop still reaches the old master, which accepts writes that its successor will never have."""
    servers = Sentinel(network)
    with failover(servers.url, servers.backend_url):
        network.cut(servers.master, servers.hosts)
        servers.await_election()
        time.sleep(_MOVE_S)
        network.heal()


def test_the_shop_on_postgresql_goes_on_with_the_promoted_standby(network: Network, failover: Failover):
    servers = Postgres(network)
    with failover(servers.url, servers.backend_url):
        servers.primary.silence()
        servers.promote()
        time.sleep(_MOVE_S)


@pytest.mark.parametrize("fault", ["silent", "minority"])
def test_the_shop_on_rabbitmq_loses_the_leader_of_its_queue(network: Network, failover: Failover, fault: str):
    """The results are in the state store, because the shop reads them in several processes."""
    servers = RabbitMq(network, net_ticktime_s=15)
    with failover(servers.url, servers.state_url, task_default_queue_type="quorum", state_backend=servers.state_url):
        leader = servers.leader_of("celery")
        network.cut(leader, network.hosts if fault == "silent" else servers.hosts)
        time.sleep(_RABBITMQ_MOVE_S)
        network.heal()
