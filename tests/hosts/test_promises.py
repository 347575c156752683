"""The shop of `support.shop` keeps the promises through a failover, with the settings of the guide "High availability".

The seed decides the jobs, the other incidents, and the moment of the fault. The clients, the workers and the scheduler
share one host, which can reach every server that is not silent.
"""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from hosts.network import Network
from hosts.servers import Postgres, RabbitMq, Sentinel
from support.apps.promise_jobs import Entry, Recorder
from support.shop.checker import fail_on_breach
from support.shop.history import History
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


class Shop:
    """One play on a host of its own. What is counted is passed to `report`, with a name."""

    def __init__(self, network: Network, seed: int, report: Callable[[str, object], None]) -> None:
        self._network = network
        self._plan = draw_plan_with_failover(seed, BUSY)
        self._report = report
        self._recorder = Recorder(network.folder)
        self._host = network.add("shop")

    def start(self, broker: str, backend: str, **settings: object) -> None:
        """Return when the workers are ready, and the first job is being sent."""
        play = Play(self._plan, broker, backend, lag_s=_LAG_S, lease_s=_LEASE_S, stall_s=_STALL_S, settings=settings)
        self._host.environment |= play.environment()
        self._host.start(sys.executable, *play.prepare(self._network.folder))
        self._program = self._network.processes[-1]
        self._await_entry("send")

    def _await_entry(self, action: str) -> Entry:
        def find() -> Entry | None:
            assert self._program.poll() is None, self._host.output()
            return next((entry for entry in self._recorder.entries() if entry.action == action), None)

        return eventually(find, _STALL_S, f"a {action} in the history")

    @contextmanager
    def failover(self) -> Iterator[None]:
        """Run the block when the failover is due. It causes the fault, and waits until that is over."""
        begun = self._await_entry("failover")
        yield
        self._recorder.end(begun)

    def check(self) -> None:
        """Wait for the end of the play, and check its history."""
        assert self._program.wait(_PLAY_S_MAX) == 0, self._host.output()
        history = History(self._recorder.entries(), _LAG_S)

        counts = Counter((operation.action, operation.outcome) for operation in history.operations)
        self._report("jobs", len(history.jobs))
        self._report("work_done", counts["work", "done"])
        self._report("marked", sum(operation.is_marked for operation in history.operations))
        self._report("sends_in_doubt", counts["send", "in doubt"])
        fail_on_breach(self._plan.seed, history, self._network.folder)


@pytest.fixture(params=chosen_seeds(range(2)))
def shop(request: pytest.FixtureRequest, network: Network, record_property) -> Shop:
    return Shop(network, seed=request.param, report=record_property)


def test_the_shop_on_sentinel_loses_its_master(network: Network, shop: Shop):
    servers = Sentinel(network)
    shop.start(servers.url, servers.backend_url)

    with shop.failover():
        servers.master.power_off()
        servers.await_election()
        time.sleep(_MOVE_S)

    shop.check()


def test_the_shop_on_sentinel_has_its_master_in_the_minority(network: Network, shop: Shop):
    """The shop still reaches the old master, which accepts writes that its successor will never have."""
    servers = Sentinel(network)
    shop.start(servers.url, servers.backend_url)

    with shop.failover():
        network.cut(servers.master, servers.hosts)
        servers.await_election()
        time.sleep(_MOVE_S)
        network.heal()

    shop.check()


def test_the_shop_on_postgresql_goes_on_with_the_promoted_standby(network: Network, shop: Shop):
    servers = Postgres(network)
    shop.start(servers.url, servers.backend_url)

    with shop.failover():
        servers.primary.silence()
        servers.promote()
        time.sleep(_MOVE_S)

    shop.check()


@pytest.mark.parametrize("fault", ["silent", "minority"])
def test_the_shop_on_rabbitmq_loses_the_leader_of_its_queue(network: Network, shop: Shop, fault: str):
    """The results are in the state store, because the shop reads them in several processes."""
    servers = RabbitMq(network, net_ticktime_s=15)
    shop.start(servers.url, servers.state_url, task_default_queue_type="quorum", state_backend=servers.state_url)
    leader = servers.leader_of("celery")

    with shop.failover():
        network.cut(leader, network.hosts if fault == "silent" else servers.hosts)
        time.sleep(_RABBITMQ_MOVE_S)
        network.heal()

    shop.check()
