"""The rpc result backend on a real server: the reply queue, and waiting through faults."""

from __future__ import annotations

import os
import select
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from typing import Any

import pytest

from celeriac import Celeriac
from celeriac._core.model.errors import BackendMisconfigured, BackendUnavailable, Ignore
from celeriac._core.model.message import Record
from celeriac._core.model.runs.context import RunEnvironment
from celeriac._core.wire.records import RecordHead, encode_success
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.rpc import listener as rpc_listener
from celeriac.adapters.amqp.rpc.backend import RpcBackend
from celeriac.cli import main
from celeriac.result import GroupResult
from celeriac.worker.child.env import ExecutionSlot, ProcessEnv
from celeriac.worker.child.execute import perform
from celeriac_conformance.clients import BackgroundCall
from celeriac_conformance.proxy import FaultyProxy
from support.servers.rabbit import PATIENT, Vhost
from support.waiting import SCALE, eventually, limit_s

pytestmark = pytest.mark.slow

WAIT_S = 20.0 * SCALE
SHORT_S = 2.0 * SCALE
"""A short timeout that a healthy server still meets."""


def rpc(url: str) -> str:
    return "rpc" + url.removeprefix("amqp")


def make_rpc_backend(url: str, **options: Any) -> RpcBackend:
    backend = RpcBackend(url, {**PATIENT, **options})
    backend.open()
    return backend


@pytest.fixture
def backend(rabbit_url: str) -> Iterator[RpcBackend]:
    backend = make_rpc_backend(rpc(rabbit_url))
    yield backend
    backend.close()


@pytest.fixture
def writer(rabbit_vhost: Vhost) -> Iterator[RpcBackend]:
    """A second backend with its own connections and reply queue, like another process."""
    backend = make_rpc_backend(rpc(rabbit_vhost.url(heartbeat="11")))
    yield backend
    backend.close()


@pytest.fixture
def proxied(rabbit_vhost: Vhost, proxy: FaultyProxy) -> Iterator[RpcBackend]:
    backend = make_rpc_backend(rpc(rabbit_vhost.url(port=proxy.port, timeout_s=SHORT_S)))
    yield backend
    backend.close()


def success(task_id: str, reply_to: str) -> Record:
    return encode_success(RecordHead(task_id, reply_to=reply_to), 1, 1.0)


def waiting(backend: RpcBackend, *ids: str) -> BackgroundCall[Sequence[Record]]:
    # A result for a missing queue is dropped, so declare the queue first, as sending a task does.
    backend.waits.declare_reply_queue()
    call: BackgroundCall[Sequence[Record]] = BackgroundCall(lambda: backend.waits.wait(ids, WAIT_S, True))
    call.allow_to_block()
    assert call.running
    return call


# The reply queue


def test_the_reply_queue_is_declared_before_the_send_and_consumed_only_during_a_wait(
    rabbit_vhost: Vhost,
) -> None:
    app = Celeriac("t", broker=rabbit_vhost.url(), backend="rpc://", set_as_current=False)
    with app:
        app.send_task("t.a")
        (queue,) = rabbit_vhost.names() - {"celery"}
        (message,) = rabbit_vhost.take("celery")
        assert message.properties["reply_to"] == queue
        details = rabbit_vhost.queue(queue)
        assert (details["durable"], details["exclusive"]) == (True, False)
        assert details["arguments"] == rabbit_vhost.filled_in({"x-expires": 86_400_000, "x-message-ttl": 86_400_000})
        assert rabbit_vhost.put(queue, b'{"status": "SUCCESS", "result": 7}', {"correlation_id": "x"})
        assert [reply.properties["correlation_id"] for reply in rabbit_vhost.look(queue)] == ["x"], "nobody reads it"
        assert app.AsyncResult("x").get(timeout=WAIT_S) == 7
    eventually(lambda: rabbit_vhost.names() == {"celery"}, what="it is deleted when the app is closed")


def test_a_result_written_before_the_wait_begins_is_received(backend: RpcBackend, writer: RpcBackend) -> None:
    backend.waits.declare_reply_queue()
    writer.write([success("a", backend.waits.address)])
    assert [record.id for record in backend.waits.wait(["a"], WAIT_S)] == ["a"]


def test_a_program_that_closes_nothing_leaves_no_queue(rabbit_vhost: Vhost) -> None:
    program = """
        import sys
        from celeriac import Celeriac
        app = Celeriac("t", broker=sys.argv[1], backend="rpc://")
        result = app.send_task("t.a")
        try:
            result.get(timeout=0.1)
        except Exception as exc:
            print(type(exc).__name__)
    """
    done = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(program), rabbit_vhost.url()],
        capture_output=True,
        text=True,
        timeout=60 * SCALE,
        check=True,
    )
    assert done.stdout.strip() == "TimeoutError", done.stderr
    eventually(lambda: rabbit_vhost.names() == {"celery"}, what="its queue is gone")


def test_a_forked_child_has_a_queue_of_its_own_and_leaves_its_parents_alone(
    backend: RpcBackend, rabbit_url: str, writer: RpcBackend
) -> None:
    call = waiting(backend, "a")
    reader, write_fd = os.pipe()
    pid = os.fork()
    if not pid:
        try:
            child = make_rpc_backend(rpc(rabbit_url))
            child.write([success("b", child.waits.address)])
            records = child.waits.wait(["b"], WAIT_S)
            report = f"{child.waits.address} {[record.id for record in records]}"
            child.close()
        except BaseException as exc:
            report = repr(exc)
        os.write(write_fd, report.encode())
        os._exit(0)
    os.waitpid(pid, 0)
    report = os.read(reader, 4096).decode()
    os.close(reader)
    os.close(write_fd)
    assert report.endswith(" ['b']")
    assert not report.startswith(backend.waits.address)
    writer.write([success("a", backend.waits.address)])
    assert [record.id for record in call.result(WAIT_S)] == ["a"]


def test_writing_a_result_to_a_missing_reply_queue_does_not_raise(writer: RpcBackend, backend: RpcBackend) -> None:
    backend.waits.declare_reply_queue()
    writer.write(
        [success("a", "nobody"), success("b", backend.waits.address), success("c", ""), success("d", "x" * 300)]
    )
    assert [record.id for record in backend.waits.wait(["b"], WAIT_S)] == ["b"]


def test_results_are_published_on_the_brokers_connection(
    backend: RpcBackend, writer: RpcBackend, rabbit_vhost: Vhost
) -> None:
    broker = AmqpBroker(rabbit_vhost.url(), {})
    broker.open()
    backend.waits.declare_reply_queue()
    writer.write([success("a", backend.waits.address)])
    assert writer._store._own is None
    broker.close()
    writer.write([success("b", backend.waits.address)])
    assert writer._store._own is not None
    assert len(backend.waits.wait(["a", "b"], WAIT_S)) == 2


# Faults


@pytest.mark.never_rerun
def test_a_result_written_during_a_disconnect_is_not_lost(
    proxied: RpcBackend, writer: RpcBackend, proxy: FaultyProxy
) -> None:
    call = waiting(proxied, "a")
    proxy.refuse()
    proxy.reset()
    writer.write([success("a", proxied.waits.address)])
    call.allow_to_block()
    assert call.running
    proxy.heal()
    assert [record.id for record in call.result(WAIT_S)] == ["a"]


@pytest.mark.never_rerun
def test_a_result_in_transit_during_a_disconnect_is_not_lost(
    proxied: RpcBackend, writer: RpcBackend, proxy: FaultyProxy
) -> None:
    call = waiting(proxied, "a")
    proxy.stall("to_client")
    writer.write([success("a", proxied.waits.address)])
    call.allow_to_block()
    assert call.running
    proxy.reset()
    proxy.heal()
    assert [record.id for record in call.result(WAIT_S)] == ["a"]


def test_a_waiter_gets_its_result_after_another_thread_has_reconnected(
    proxied: RpcBackend, writer: RpcBackend, proxy: FaultyProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rpc_listener, "_SILENCE_S", 1000.0)
    call, listener = waiting(proxied, "a"), proxied._store.mailbox.listener
    eventually(lambda: listener._is_consuming)
    with proxied._store.mailbox.lock:
        listener._declared_until = 0.0  # as if half of the queue's expiry time had passed
        proxy.reset()
        eventually(lambda: reached(proxied))
    writer.write([success("a", proxied.waits.address)])
    assert [record.id for record in call.result(WAIT_S)] == ["a"]


def reached(backend: RpcBackend) -> bool:
    with suppress(BackendUnavailable):
        backend.waits.declare_reply_queue()
        return True
    return False


def test_a_waiter_detects_a_silent_connection_and_reconnects(
    proxied: RpcBackend, writer: RpcBackend, proxy: FaultyProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rpc_listener, "_SILENCE_S", 0.2)
    monkeypatch.setattr(rpc_listener, "_FENCE_TIMEOUT_S", 0.5)
    call = waiting(proxied, "a")
    proxy.stall()  # for longer than the silence and fence timeouts together
    writer.write([success("a", proxied.waits.address)])
    threading.Timer(1.0, proxy.heal).start()
    assert [record.id for record in call.result(WAIT_S)] == ["a"]


@pytest.mark.never_rerun
def test_a_result_sent_over_a_connection_that_stays_silent_is_not_lost(
    rabbit_vhost: Vhost, writer: RpcBackend, proxy: FaultyProxy
) -> None:
    url = f"{rabbit_vhost.url(port=proxy.port)};{rabbit_vhost.url()}"
    with closing(make_rpc_backend("rpc://", broker={"url": url, "options": {**PATIENT, "heartbeat": 1}})) as backend:
        call = waiting(backend, "a")
        eventually(lambda: backend._store.mailbox.listener._is_consuming)
        proxy.stall()
        writer.write([success("a", backend.waits.address)])
        assert [record.id for record in call.result(WAIT_S)] == ["a"]


def test_results_stay_on_the_server_while_no_caller_waits(backend: RpcBackend, writer: RpcBackend) -> None:
    backend.waits.declare_reply_queue()
    assert backend.read(["never"]) == [None]
    names = [f"id-{number}" for number in range(2 * rpc_listener._PREFETCH)]
    writer.write([success(name, backend.waits.address) for name in names])
    listener = backend._store.mailbox.listener

    def received() -> int:
        listener.connection.poll_events()
        return len(listener._events)

    eventually(lambda: received() >= rpc_listener._PREFETCH - 1)
    listener.connection.open_channel().close()
    assert received() <= rpc_listener._PREFETCH
    assert all(backend.read(names))


@pytest.mark.never_rerun
def test_a_waiter_declares_its_deleted_reply_queue_again(
    backend: RpcBackend, writer: RpcBackend, rabbit_vhost: Vhost
) -> None:
    call = waiting(backend, "a")
    rabbit_vhost.delete(backend.waits.address)
    eventually(lambda: backend.waits.address in rabbit_vhost.names())
    writer.write([success("a", backend.waits.address)])
    assert [record.id for record in call.result(WAIT_S)] == ["a"]


@pytest.mark.never_rerun
def test_a_deleted_reply_queue_is_declared_again_after_a_reconnect(
    proxied: RpcBackend, proxy: FaultyProxy, rabbit_vhost: Vhost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rpc_listener, "_POLL_S", 0.0)
    proxied.waits.declare_reply_queue()
    rabbit_vhost.delete(proxied.waits.address)
    proxy.reset()
    assert select.select([proxied._store.mailbox.listener.connection.fileno()], [], [], WAIT_S)[0], "the end has come"
    proxied.waits.declare_reply_queue()
    assert proxied.waits.address in rabbit_vhost.names()


def test_a_read_from_a_silent_server_times_out(proxied: RpcBackend, writer: RpcBackend, proxy: FaultyProxy) -> None:
    proxied.waits.declare_reply_queue()
    assert not proxied.waits.wait(["never"], 0.05)
    proxy.stall()
    began = time.monotonic()
    with pytest.raises(BackendUnavailable, match="did not answer"):
        proxied.read(["a"])
    assert time.monotonic() - began < limit_s(WAIT_S)
    proxy.heal()
    writer.write([success("a", proxied.waits.address)])
    assert [record.id for record in proxied.waits.wait(["a"], WAIT_S)] == ["a"]


def test_threads_that_share_a_connection_get_their_results_after_a_reset(
    proxied: RpcBackend, writer: RpcBackend, proxy: FaultyProxy
) -> None:
    names = [f"id-{number}" for number in range(8)]
    calls = [waiting(proxied, name) for name in names]
    writer.write([success(name, proxied.waits.address) for name in names[:4]])
    for call in calls[:4]:
        call.result(WAIT_S)
    proxy.reset()
    writer.write([success(name, proxied.waits.address) for name in names[4:]])
    for name, call in zip(names[4:], calls[4:], strict=True):
        assert [record.id for record in call.result(WAIT_S)] == [name]


def test_a_custom_state_never_overtakes_the_started_state(rabbit_url: str) -> None:
    with Celeriac("t", broker=rabbit_url, backend="rpc://", set_as_current=False) as app:
        app.conf.broker_connection_timeout = WAIT_S

        @app.task(bind=True, track_started=True)
        def own(self):
            self.update_state(state="FAILURE", meta=KeyError("by hand"))
            raise Ignore

        result = own.delay()
        (delivery,) = app._celeriac.producer.broker().take(["celery"], 1, WAIT_S)
        with_the_node: list[Record] = []
        seat = ExecutionSlot(
            ProcessEnv(
                RunEnvironment("celery@test"), app._celeriac.worker_config().results, on_started=with_the_node.append
            )
        )
        perform(app._celeriac.load_tasks(), delivery.message, seat)
        seat.close()
        assert [record.state for record in with_the_node] == ["STARTED", "FAILURE"]
        app._celeriac.result_consumer.backend().write(with_the_node)
        with pytest.raises(KeyError, match="by hand"):
            result.get(timeout=WAIT_S)


# Limitations and settings


def test_groups_cannot_be_saved_and_the_error_names_the_setting(rabbit_url: str) -> None:
    app = Celeriac("t", broker=rabbit_url, backend="rpc://", set_as_current=False)
    with app:
        group: GroupResult[int] = app.GroupResult("g", [])
        for call in (group.save, group.delete, lambda: app.GroupResult.restore("g")):
            with pytest.raises(NotImplementedError, match="result_backend"):
                call()


def test_a_broker_that_cannot_carry_results_is_refused() -> None:
    app = Celeriac("t", broker="sqs://", backend="rpc://", set_as_current=False)
    with pytest.raises(BackendMisconfigured, match="result_backend"):
        app._celeriac.make_backend()


def test_result_persistent_sets_the_delivery_mode(rabbit_vhost: Vhost) -> None:
    rabbit_vhost.declare("somebody")
    for persistent in (None, True):
        app = Celeriac(
            "t", broker=rabbit_vhost.url(), backend="rpc://", result_persistent=persistent, set_as_current=False
        )
        with app:
            app._celeriac.result_consumer.backend().write([success("a", "somebody")])
        (message,) = rabbit_vhost.take("somebody")
        assert message.properties["delivery_mode"] == (2 if persistent else 1)
        assert (message.properties["correlation_id"], message.properties.get("headers")) == ("a", {})


def test_the_result_command_refuses_the_rpc_backend(rabbit_url: str, capsys: pytest.CaptureFixture[str]) -> None:
    app = Celeriac("t", broker=rabbit_url, backend="rpc://", set_as_current=False)
    assert main(["result", "x"], app=app) == 78
    assert "result_backend" in capsys.readouterr().err


def test_a_full_reply_queue_delays_other_results_only_briefly(
    backend: RpcBackend,
    writer: RpcBackend,
    rabbit_vhost: Vhost,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A worker acknowledges nothing until its results are written."""
    rabbit_vhost.declare("full", x_max_length=0, x_overflow="reject-publish")
    backend.waits.declare_reply_queue()
    records = [success("refused", "full"), success("a", backend.waits.address)]
    with pytest.raises(BackendUnavailable, match="queue 'full'"):
        writer.write(records)

    def is_written() -> bool:
        with suppress(BackendUnavailable):
            writer.write(records)
            return True
        return False

    eventually(is_written, 10)
    assert "results are dropped" in caplog.text
    assert backend.waits.wait(["a"], WAIT_S, True)

    # After the queue has accepted a result, a new nack is retried again.
    rabbit_vhost.delete("full")
    rabbit_vhost.declare("full", x_max_length=1, x_overflow="reject-publish")
    writer.write(records)
    with pytest.raises(BackendUnavailable, match="queue 'full'"):
        writer.write(records)


@pytest.mark.parametrize(
    ("servers", "chosen", "kind"),
    [(2, None, "classic"), (3, None, "quorum"), (1, "quorum", "quorum"), (3, "classic", "classic")],
)
def test_the_reply_queue_is_replicated_on_a_cluster_unless_configured_otherwise(
    rabbit_vhost: Vhost, writer: RpcBackend, servers: int, chosen: str | None, kind: str
) -> None:
    urls = [rabbit_vhost.url(port=port) for port in range(servers)]
    with closing(
        make_rpc_backend("rpc://", broker={"url": urls, "options": PATIENT}, reply_queue_type=chosen)
    ) as backend:
        backend.waits.declare_reply_queue()
        assert rabbit_vhost.queue(backend.waits.address)["type"] == kind
        # More than a quorum queue sends without an acknowledgement.
        ids = [str(number) for number in range(2500)]
        writer.write([success(task_id, backend.waits.address) for task_id in ids])
        assert None not in backend.read(ids)


def test_an_unknown_type_of_queue_is_named(rabbit_url: str) -> None:
    with pytest.raises(BackendMisconfigured, match="reply_queue_type is 'stream'"):
        make_rpc_backend(rpc(rabbit_url), reply_queue_type="stream")
