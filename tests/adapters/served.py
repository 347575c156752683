"""The tests of ``celeriac serve``, which each of its transports passes as a broker and as a result store."""

from __future__ import annotations

import dataclasses
import importlib
import os
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack, closing

import msgspec
import pytest

from adapters import harness
from celeriac import chord
from celeriac._core.model.errors import BrokerMisconfigured, BrokerUnavailable
from celeriac._core.model.message import Ack, Message, Settlement
from celeriac.adapters.extra.remote import calls
from celeriac.adapters.table import backend_row
from support.servers.ports import free_port
from support.waiting import WAIT_S, eventually

PASSWORD = "0123456789abcdef"


def system(title, scheme, driver):
    def settings(place):
        url = f"{scheme}://:secret@127.0.0.1:{place.port}/{place.name}"
        return {"broker_url": url, "result_backend": url, "state_backend": None}

    return harness.System(title, "broker", settings, scheme, driver, no_celery="the protocol is Celeriac's own")


def tests_of(broker):
    tests = harness.tests_of(dataclasses.replace(broker, role="store"))
    tests = {**tests, "TestStoreEndToEnd": tests["TestEndToEnd"], **harness.tests_of(broker)}
    if broker.has_driver():
        module, _, name = backend_row(broker.server).path.partition(":")
        tests["TestBroker"].backend_adapter = getattr(importlib.import_module(f"celeriac.adapters.{module}"), name)
    return {**tests, "TestServer": type("TestServer", (ServerTests,), {"system": broker})}


class Served:
    """A server of one test."""

    def __init__(self, system, folder, stack):
        self.system, self.folder, self.stack, self.port = system, folder, stack, free_port()
        self.url = f"{system.server}://:{PASSWORD}@127.0.0.1:{self.port}"

    def launch(self, url):
        command = [sys.executable, "-m", "celeriac", "serve", "-d", self.folder]
        environment = {**os.environ, "CELERY_SERVE_URL": url}
        process = subprocess.Popen(
            command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process

    def start(self):
        self.process = self.launch(self.url)
        line = self.process.stdout.readline()
        assert line == f"Serving {self.folder}/celeriac.db at 127.0.0.1:{self.port}.\n"

    def kill(self):
        self.process.kill()
        self.process.wait()

    def broker(self, url=None, lease_s=60):
        broker = self.system.adapter({"broker_url": url or self.url, "worker_lease_s": lease_s})
        self.stack.enter_context(closing(broker)).open()
        return broker


def message(name):
    return Message(name, "t", "q", b"{}", b"[]")


class ServerTests:
    system: harness.System

    @pytest.fixture
    def served(self, tmp_path):
        pytest.importorskip(self.system.driver)
        with ExitStack() as stack:
            yield Served(self.system, tmp_path, stack)

    @pytest.mark.never_rerun
    def test_a_killed_server_loses_nothing_and_running_tasks_continue(self, served):
        served.start()
        stage = harness.AdapterSite(served.folder, {"broker_url": served.url}, served.stack)
        stage.begin()
        header = [stage.task("add", 1, 2), stage.task("wait_for", "gate") | stage.task("add", 0, 4).set(immutable=True)]
        result = chord(header, stage.task("total"), app=stage.app).delay()
        starts = served.folder / "gate.starts"
        eventually(lambda: starts.exists() and starts.read_text(), 30)
        waiting = stage.task("add", 5, 5).apply_async(countdown=1)
        served.kill()
        (served.folder / "gate").touch()
        served.start()
        assert (result.get(WAIT_S), waiting.get(WAIT_S)) == (7, 10)
        assert starts.read_text() == "started\n"
        eventually(lambda: stage.app.control.ping(timeout=1, limit=1), 30)
        served.process.terminate()
        assert served.process.wait(WAIT_S) == 0
        assert served.process.stdout.read() == ""

    def test_a_lease_that_could_not_be_renewed_during_an_outage_is_kept(self, served):
        served.start()
        owner, other = served.broker(lease_s=0.01), served.broker()
        owner.publish([message("a")])
        (held,) = owner.take(["q"], 1, 0)
        served.kill()
        with pytest.raises(BrokerUnavailable):
            owner.extend([held.receipt], 60)
        served.start()
        assert not other.take(["q"], 1, 1.5)
        assert not owner.settle([Settlement(held.receipt, Ack())]).stale

    @pytest.mark.never_rerun
    def test_a_claim_whose_reply_was_lost_is_released_although_the_lease_is_renewed(self, served):
        served.start()
        broker = served.broker()
        broker.publish([message("kept"), message("lost")])
        (kept,) = broker.take(["q"], 1, 0)
        assert broker.call("take", ["q"], 1, 0.0)  # the broker object does not see this reply
        for _ in range(3):
            assert not broker.extend([kept.receipt], 60)
        assert [each.message.id for each in broker.take(["q"], 5, 0)] == ["lost"]

    def test_a_wrong_password_a_missing_one_and_another_store_are_refused(self, served):
        served.start()
        for url in (served.url.replace(PASSWORD, "wrong"), served.url.replace(f":{PASSWORD}@", "")):
            with pytest.raises(BrokerMisconfigured, match="password"):
                served.broker(url)
        with pytest.raises(BrokerMisconfigured, match="no store 'other'"):
            served.broker(f"{served.url}/other")
        assert not list(served.folder.iterdir())

    @pytest.mark.never_rerun
    def test_a_server_that_dies_during_the_handshake_has_not_refused_the_password(self, served):
        def die():
            with listener:
                connection, _ = listener.accept()
            with connection:
                connection.recv(1)  # the handshake has begun

        listener = socket.create_server(("127.0.0.1", served.port))
        threading.Thread(target=die, daemon=True).start()
        with pytest.raises(BrokerUnavailable):
            served.broker()

    def test_only_the_listed_methods_can_be_called(self, served):
        served.start()
        broker = served.broker()
        unlisted = calls.RemoteRequest(calls.VERSION, broker._session, "close", calls.to_raw(()))
        with closing(broker._connection()) as connection:
            for request in (b"text", msgspec.msgpack.encode(unlisted)):
                assert msgspec.msgpack.decode(connection.call(request, WAIT_S))[0] == "misconfigured"
        assert not broker.admin.depth()

    def test_without_a_password_it_serves_only_this_machine(self, served):
        for credentials in ("", ":short@"):
            refused = served.launch(f"{self.system.server}://{credentials}0.0.0.0:{served.port}")
            assert refused.wait(WAIT_S) == 78
            assert "needs a password" in refused.stdout.read()
        served.url = f"{self.system.server}://:{served.port}"
        served.start()
        served.broker().publish([message("a")])
        second = served.launch(served.url)
        assert second.wait(WAIT_S) == 69
        assert "in use" in second.stdout.read()
