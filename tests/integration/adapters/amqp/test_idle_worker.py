"""The threads and processes of an idle worker wait for their events, and miss none.

`test_wakeups.py` covers the node's loop. Here the worker has no state store, whose pauses it would have to poll.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from celeriac._core.model.message import Bury, Message, Settlement
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac_conformance.proxy import FaultyProxy
from support.paths import APPS
from support.servers.rabbit import Vhost
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Site, require_proc

pytestmark = pytest.mark.slow

_ASLEEP_S = 1.2
"""Longer than the timers of a worker that is not idle."""
WITH_ITS_TIMERS = """
from celeriac import Celeriac

app = Celeriac("jobs")
app.conf.broker_heartbeat = 2

@app.task
def known(): ...
"""

Open = Callable[..., AmqpBroker]


@pytest.fixture
def site(rabbit_vhost: Vhost, proxy: FaultyProxy, tmp_path: Path) -> Iterator[Site]:
    """A site whose idle worker has no timers at all, so that a missing wakeup has lasting effects."""
    with closing(Site(tmp_path, APPS / "sleeping_jobs.py", rabbit_vhost.url())) as site:
        site.environment |= {"ALL_SLEEP": "1", "CELERY_BROKER_URL": rabbit_vhost.url(port=proxy.port)}
        site.start_worker("-c", "1", "--without-mingle", "--without-gossip", "--without-heartbeat")
        await_idleness(site)
        yield site
        print(site.logs())


def await_idleness(site: Site) -> None:
    """Wait until no thread of any of the worker's processes has run for a while."""
    require_proc()
    statuses = [status for pid in site.worker.tree() for status in Path(f"/proc/{pid}/task").glob("*/status")]

    def switches() -> list[str]:
        texts = (status.read_text() for status in statuses if status.exists())
        return [line for text in texts for line in text.splitlines() if "ctxt_switches" in line]

    def has_slept() -> bool:
        before = switches()
        time.sleep(_ASLEEP_S)
        return switches() == before

    eventually(has_slept, what="the whole worker sleeps")


def await_start(site: Site, name: str) -> None:
    eventually(lambda: name in site.lines("starts"), what=f"{name} starts")


def test_a_long_task_after_idleness_is_relayed_and_counts_a_crash(
    site: Site, rabbit_vhost: Vhost, open_broker: Open
) -> None:
    """The maintenance thread relays the task, and the lease renewer reports it as running."""
    site.send("hold", "long")
    await_start(site, "long")
    assert site.app.control.ping(limit=1, timeout=WAIT_S)
    eventually(lambda: any(name.startswith("celeriac.hold.") for name in rabbit_vhost.names()), what="it is relayed")
    time.sleep(1.0 * SCALE)  # for the report, of which the server shows no sign

    site.kill_workers()

    (delivery,) = open_broker(rabbit_vhost.url()).take(["celery"], 1, WAIT_S)
    assert delivery.crashes == 1


def test_an_idle_worker_replaces_a_dead_child_reconnects_and_stops(site: Site, proxy: FaultyProxy) -> None:
    (child,) = site.worker.children
    os.kill(child, signal.SIGKILL)
    eventually(lambda: set(site.worker.children) - {child}, what="the child is replaced")
    await_idleness(site)

    proxy.reset()
    site.send("start", "next")
    await_start(site, "next")
    eventually(lambda: site.app.control.ping(limit=1, timeout=1), what="it listens to commands again")
    await_idleness(site)

    assert site.worker.stop() == 0
    assert "did not end in time" not in site.worker.output()


def test_a_worker_that_has_long_been_idle_is_still_connected_and_requeues_a_parked_task(
    rabbit_vhost: Vhost, open_broker: Open, tmp_path: Path
) -> None:
    (tmp_path / "jobs.py").write_text(WITH_ITS_TIMERS)
    with closing(Site(tmp_path, "jobs", rabbit_vhost.url())) as site:
        site.start_worker("-c", "1", "--without-mingle", "--without-gossip", "--without-heartbeat")
        time.sleep(10)  # the server would close a connection that has no heartbeats
        ignorant = open_broker(rabbit_vhost.url())
        ignorant.publish([Message("parked", "jobs.known", "other", b"{}", b"[]")])
        (delivery,) = ignorant.take(["other"], 1, WAIT_S)

        ignorant.settle([Settlement(delivery.receipt, Bury("unknown", parked=True))])

        (requeued,) = ignorant.take(["other"], 1, WAIT_S)
        assert requeued.message.id == "parked"
        assert "trying again" not in site.worker.output()
        assert "does not answer" not in site.worker.output()
