"""The option credential_provider, with RabbitMQ's OAuth 2 plugin."""

from __future__ import annotations

import time
from contextlib import closing

import pytest

from celeriac import Celeriac
from celeriac.adapters.amqp.client.probe import Health, ServerProbe
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.client.url import AmqpAddress
from celeriac.adapters.amqp.declare import DeclareQueue, Declarer
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable
from support.paths import ROOT
from support.servers.rabbit import PATIENT
from support.servers.rabbit_tokens import Tokens
from support.waiting import eventually
from support.workers import Worker, lines

pytestmark = pytest.mark.slow

JOBS = """
import sys
import time

from celeriac import Celeriac

sys.path.append({tests!r})
app = Celeriac("jobs", broker={url!r}, backend="rpc://")


@app.task(bind=True)
def wait(self, seconds):
    with open("started", "a") as file:
        print(seconds, file=file)
    self.update_state(state="WAITING")
    time.sleep(seconds)
    if seconds:
        wait.delay(0)
    return seconds
"""


def test_an_open_connection_gets_the_new_token_after_its_provider_has_failed(vhost, monkeypatch, caplog):
    monkeypatch.setattr("celeriac.adapters.amqp.client.credentials._PAUSE_MAX_S", 0.0)
    tokens = Tokens(lifetime_s=3600, queues="old")
    address = AmqpAddress.parse(vhost.url(), {**PATIENT, "credential_provider": tokens})

    with closing(SharedAmqpConnection(address, "test", heartbeat_s=0)) as connection:

        def may_declare(queue: str) -> bool:
            try:
                Declarer(connection).declare_all([DeclareQueue(queue)])
            except StoreMisconfigured:
                return False
            return True

        assert (may_declare("old"), may_declare("new")) == (True, False)
        tokens.is_down = True
        eventually(lambda: "could not be renewed" in caplog.text)
        with pytest.raises(StoreUnavailable, match="the credential_provider failed"):
            SharedAmqpConnection(address, "test").open()
        tokens.queues = "new"
        tokens.is_down = False

        eventually(lambda: may_declare("new"))
        assert connection.epoch == 1


@pytest.mark.proof
def test_a_worker_a_client_and_a_probe_outlast_their_tokens(vhost, tmp_path):
    url = vhost.url(user="nobody", credential_provider="support.servers.rabbit_tokens.Tokens")
    (tmp_path / "jobs.py").write_text(JOBS.format(url=url, tests=str(ROOT / "tests")))
    address = AmqpAddress.parse(url, PATIENT)
    duration_s = 2 * Tokens().lifetime_s
    worker = Worker(tmp_path, "-c", "1", "-E")
    try:
        with (
            Celeriac("client", broker=url, backend="rpc://", set_as_current=False) as app,
            closing(ServerProbe(address, address.endpoints[0])) as probe,
        ):
            worker.ready()
            result = app.send_task("jobs.wait", [duration_s])
            for _ in range(duration_s):
                assert probe.check() is Health.SERVING
                time.sleep(1)
            assert result.get(timeout=30) == duration_s
            assert app.send_task("jobs.wait", [0], countdown=3).get(timeout=30) == 0
            assert len(app.control.ping(timeout=20, limit=1)) == 1
        assert lines(tmp_path / "started") == [str(duration_s), "0", "0"]
        assert "ACCESS_REFUSED" not in worker.output()
        assert "expired" not in worker.output()
    finally:
        worker.kill_all()
