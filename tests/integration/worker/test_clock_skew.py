"""Workers whose clock differs from that of the broker and the senders."""

import select
import time
from contextlib import closing, contextmanager

import pytest
from msgspec.structs import replace

from celeriac import Celeriac
from celeriac._core.control.client import ControlChannel
from celeriac._core.control.messages import Request, control_topic, encode_request
from celeriac._core.model.times.clock import SystemClock
from celeriac.worker.node.threads import ControlListener, EventQueue
from support.processes import with_sitecustomize
from support.waiting import WAIT_S, eventually
from support.workers import Worker

pytestmark = pytest.mark.slow

SKEW_S = 3600

_JOBS = """
from celeriac import Celeriac

app = Celeriac("jobs")

@app.task(name="retried", bind=True)
def retried(self, countdown):
    if not self.request.retries:
        raise self.retry(countdown=countdown)
"""
_SKEWED = "import time; real = time.time; time.time = lambda: real() + {}"


@pytest.mark.proof_variants("postgres")
@pytest.mark.parametrize(
    ("store", "ahead_s"),
    [
        ("redis_url", SKEW_S),
        ("postgres_url", SKEW_S),
        pytest.param("redis_url", -SKEW_S, marks=pytest.mark.proof),
        pytest.param("postgres_url", -SKEW_S, marks=pytest.mark.proof),
    ],
)
def test_a_skewed_worker_warns_obeys_fresh_commands_and_retries_on_time(request, tmp_path, store, ahead_s):
    url = request.getfixturevalue(store)
    (tmp_path / "jobs.py").write_text(_JOBS)
    environment = {"CELERY_BROKER_URL": url, **with_sitecustomize(tmp_path, _SKEWED.format(ahead_s))}
    worker = Worker(tmp_path, "-c", "1", "-n", "w@h", environment=environment)
    request.addfinalizer(worker.kill_all)
    with closing(Celeriac("client", broker=url, set_as_current=False)) as app:
        worker.ready()
        assert f"clock is {SKEW_S}.0 s {'ahead of' if ahead_s > 0 else 'behind'} the broker's" in worker.output()
        assert app.control.ping(timeout=WAIT_S, limit=1) == [{"w@h": {"ok": "pong"}}]
        assert app.control.rate_limit("retried", "999/s", reply=True, timeout=WAIT_S, limit=1)

        stale = Request("shutdown", expires_at=time.time() - 60, expires_at_on_bus=time.time() - 60)
        app._celeriac.producer.broker().bus.publish_topic(control_topic(), encode_request(stale))
        eventually(lambda: "arrived after its deadline and is ignored" in worker.output())

        later = app.send_task("retried", (SKEW_S / 2,))
        eventually(lambda: later.state == "RETRY")
        app.send_task("retried", (0.2,)).get(timeout=WAIT_S)
        assert later.state == "RETRY"


@contextmanager
def listening(url):
    """Yield the bus, a function that waits for the next accepted request, and the warnings of a listener."""
    warnings = []
    with closing(Celeriac("client", broker=url, set_as_current=False)) as app, closing(EventQueue()) as mailbox:
        bus = app._celeriac.producer.broker().bus
        listener = ControlListener(
            ControlChannel(bus, app.clock),
            "w@h",
            mailbox,
            SystemClock(),
            report=lambda _, text: warnings.append(text),
            subscription=bus.subscribe([control_topic()]),
        )

        def accepted():
            select.select([mailbox], [], [], WAIT_S)
            return [each.request for each in mailbox.collect()]

        listener.start()
        yield bus, accepted, warnings
        listener.stop()
        listener.join(WAIT_S)


def test_without_a_shared_clock_a_late_command_is_answered_only_if_it_changes_nothing():
    with listening("memory://clock-skew") as (bus, accepted, warnings):
        late = Request("shutdown", expires_at=time.time() - 60)
        for request in (late, replace(late, command="ping")):
            bus.publish_topic(control_topic(), encode_request(request))
        (ping,) = accepted()
    assert ping.command == "ping"
    assert not ping.is_late(time.time())
    assert ["synchronize the clocks" in text for text in warnings] == [True, True]
