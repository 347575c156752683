"""Tests of the RabbitMQ fixtures."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from support.servers.rabbit import Rabbit, RabbitServer, Vhost, is_installed
from support.servers.tls import Authority
from support.waiting import eventually

pytestmark = pytest.mark.slow


def test_a_test_virtual_host_starts_empty_and_can_be_inspected(rabbit_vhost: Vhost) -> None:
    assert rabbit_vhost.names() == set()
    rabbit_vhost.declare("orders", x_max_priority=5)
    assert rabbit_vhost.put("orders", b"\x00one", {"message_id": "1", "headers": {"a": "b"}})
    assert not rabbit_vhost.put("elsewhere", b"lost")
    first = rabbit_vhost.look("orders")
    assert [(message.body, message.properties["message_id"], message.redelivered) for message in first] == [
        (b"\x00one", "1", False)
    ]
    assert rabbit_vhost.take("orders")[0].properties["headers"] == {"a": "b"}
    assert rabbit_vhost.look("orders") == []
    assert rabbit_vhost.queue("orders")["arguments"] == rabbit_vhost.filled_in({"x-max-priority": 5})


@pytest.mark.never_rerun
@pytest.mark.proof
def test_a_persistent_message_survives_a_server_restart_and_a_kill(make_rabbit: Callable[..., RabbitServer]) -> None:
    server = make_rabbit({"consumer_timeout": 6000}, advanced="[{rabbit, [{channel_tick_interval, 1000}]}].")
    assert server.evaluate("application:get_env(rabbit, consumer_timeout).") == "{ok, 6000}"
    assert server.evaluate("application:get_env(rabbit, channel_tick_interval).") == "{ok, 1000}"
    vhost = server.make_vhost("kept")
    vhost.declare("orders")
    vhost.put("orders", b"one", {"delivery_mode": 2})
    server.restart()
    server.restart(kill=True)
    assert [message.body for message in vhost.look("orders")] == [b"one"]


@pytest.mark.proof
def test_a_tls_only_test_server_starts(make_rabbit: Callable[..., RabbitServer], authority: Authority) -> None:
    server = make_rabbit(tls=authority, client_certs=True, plugins=["rabbitmq_auth_mechanism_ssl"])
    assert server.url().startswith("amqps://guest:guest@127.0.0.1:")


def test_the_url_fixture_points_to_the_shared_server(rabbit_server: Rabbit, rabbit_url: str) -> None:
    assert rabbit_url.startswith(rabbit_server.url())


_USER = """
import sys
from pathlib import Path
from support.servers.shared import of_all
with of_all(Path(sys.argv[1])) as server:
    print(server.port, server.management_port, flush=True)
    sys.stdin.read()
"""


@pytest.mark.proof
@pytest.mark.skipif(not is_installed(), reason="rabbitmq-server is not installed")
def test_the_shared_server_outlives_its_starter_and_stops_with_its_last_user(tmp_path: Path) -> None:
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}

    def user() -> tuple[subprocess.Popen[str], Rabbit]:
        command = [sys.executable, "-c", _USER, str(tmp_path)]
        process = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert process.stdout is not None
        return process, Rabbit(*map(int, process.stdout.readline().split()))

    first, server = user()
    second, same = user()
    assert same.port == server.port
    first.kill()
    first.communicate()
    third, same = user()
    assert same.port == server.port
    for client in (second, third):
        assert server.answers()
        client.communicate("")
    eventually(lambda: not server.answers(), 10, "the end of the server")
    fourth, another = user()
    assert another.answers()
    fourth.communicate("")
    eventually(lambda: not another.answers(), 10, "the end of the next one")
