"""Invalid server replies, malformed messages and unusual queues neither lose tasks nor crash a client."""

from __future__ import annotations

import random
import select
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import pytest

from celeriac import Celeriac
from celeriac._core.model.errors import BrokerMisconfigured, BrokerRejected, ImproperlyConfigured, OperationalError
from celeriac._core.model.message import Ack, Message, Requeue, Settlement
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.celery_delays import level_declarations
from celeriac.adapters.amqp.client.publisher import AmqpPublisher, Outgoing
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.client.url import AmqpAddress
from celeriac.adapters.amqp.codec.fields import encode_table
from celeriac.adapters.amqp.codec.methods import method_frame
from celeriac.adapters.amqp.codec.properties import Properties, encode_properties
from celeriac.adapters.amqp.declare import Declarer
from celeriac_conformance.clients import scale, wait_until
from support.mutations import examples, mutated
from support.servers.rabbit import PATIENT, Vhost
from support.waiting import limit_s

pytestmark = pytest.mark.slow

BOUND_S = 10.0
EXPECTED_ERRORS = (OperationalError, ImproperlyConfigured)
"""The errors that a worker survives and that a client raises to its caller."""


def message(name: str, **fields: Any) -> Message:
    return Message(name, "t", "q", b"{}", b"[]", **fields)


def poll_and_ack(broker: AmqpBroker, wait_s: float = 0.1) -> list[str]:
    """Poll once as a node does, acknowledge the deliveries and return their ids."""
    wakeup_fd = broker.wakeups.listen(["q"])
    deliveries = broker.take(["q"], 100, 0.0)
    if not deliveries:
        select.select([wakeup_fd], [], [], wait_s)
        broker.wakeups.drain_wakeups()
    broker.settle([Settlement(delivery.receipt, Ack()) for delivery in deliveries])
    return [delivery.message.id for delivery in deliveries]


# ---------------------------------------------------------------- a server with one invalid reply

START = b"\x00\x09" + encode_table({}) + struct.pack(">I", 5) + b"PLAIN" + struct.pack(">I", 5) + b"en_US"
VALID_REPLIES: Mapping[tuple[int, int], Callable[[bytes], tuple[int, int, bytes]]] = {
    (10, 11): lambda _: (10, 30, struct.pack(">HIH", 2047, 131072, 0)),
    (10, 40): lambda _: (10, 41, b"\0"),
    (10, 50): lambda _: (10, 51, b""),
    (20, 10): lambda _: (20, 11, bytes(4)),
    (20, 40): lambda _: (20, 41, b""),
    (40, 10): lambda _: (40, 11, b""),
    (40, 30): lambda _: (40, 31, b""),
    (50, 10): lambda args: (50, 11, args[2 : 3 + args[2]] + bytes(8)),
    (50, 20): lambda _: (50, 21, b""),
    (60, 10): lambda _: (60, 11, b""),
    (60, 20): lambda args: (60, 21, _consumer_tag(args)),
    (60, 70): lambda _: (60, 72, b"\0"),
    (85, 10): lambda _: (85, 11, b""),
}
"""The valid reply to each method, by class id and method id."""


def _consumer_tag(args: bytes) -> bytes:
    at = 3 + args[2]
    return args[at : at + 1 + args[at]]


@contextmanager
def fake_server(bad_frames: Mapping[tuple[int, int], bytes], pause_s: float = 0.0) -> Iterator[str]:
    """Yield the URL of a fake server that answers each method after `pause_s`.

    The bytes in `bad_frames` follow the valid reply to their method, or replace it if they start with ``!``.
    """
    listener = socket.create_server(("127.0.0.1", 0))

    def serve(caller: socket.socket) -> None:
        with caller, suppress(OSError):
            data = caller.recv(8)
            caller.sendall(method_frame(0, 10, 10, START))
            data = b""
            while more := caller.recv(65536):
                data += more
                while len(data) >= 7 and len(data) >= (size := struct.unpack_from(">I", data, 3)[0]) + 8:
                    frame, data = data[: size + 8], data[size + 8 :]
                    if frame[0] == 1:
                        time.sleep(pause_s)
                        caller.sendall(answer(frame))

    def answer(frame: bytes) -> bytes:
        _, channel, _, *kind = struct.unpack_from(">BHIHH", frame)
        make_reply = VALID_REPLIES.get((kind[0], kind[1]))
        valid_reply = b"" if make_reply is None else method_frame(channel, *make_reply(frame[11:-1]))
        lie = bad_frames.get((kind[0], kind[1]))
        if lie is None:
            return valid_reply
        return lie[1:] if lie.startswith(b"!") else valid_reply + lie

    def accept() -> None:
        with suppress(OSError):
            while True:
                caller, _ = listener.accept()
                threading.Thread(target=serve, args=(caller,), daemon=True).start()

    thread = threading.Thread(target=accept, daemon=True)
    thread.start()
    try:
        yield f"amqp://127.0.0.1:{listener.getsockname()[1]}"
    finally:
        with suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)
        listener.close()
        thread.join(10.0)


def _delivery(channel: int, tag: bytes, size: int = 0, header: bytes = b"") -> bytes:
    args = bytes((len(tag),)) + tag + struct.pack(">QB", 1, 0) + b"\0\x01q"
    header = header or struct.pack(">HHQH", 60, 0, size, 0)
    return method_frame(channel, 60, 60, args) + struct.pack(">BHI", 2, channel, len(header)) + header + b"\xce"


INVALID_REPLIES: Mapping[str, tuple[tuple[int, int], bytes]] = {
    "a queue without counts": ((50, 10), b"!" + method_frame(1, 50, 11, b"\x01q")),
    "a queue with a name that is longer than all": ((50, 10), b"!" + method_frame(1, 50, 11, b"\xffq")),
    "a message for a consumer that nobody is": ((60, 20), _delivery(1, b"nobody")),
    "a message larger than any": ((60, 20), _delivery(1, b"c1", 1 << 62)),
    "a message whose properties are missing": (
        (60, 20),
        _delivery(1, b"c1", 0, struct.pack(">HHQH", 60, 0, 0, 0xFFFC)),
    ),
    "the end of a consumer without its name": ((60, 20), method_frame(1, 60, 30)),
    "the end of a consumer of no text": ((60, 20), method_frame(1, 60, 30, b"\x02\xff\xfe\0")),
    "a confirm of what was never sent": ((85, 10), method_frame(1, 60, 80, struct.pack(">QB", 1 << 63, 1))),
    "a return of what was never sent": (
        (85, 10),
        method_frame(1, 60, 50, b"\x01\x38\0\0\x01q") + struct.pack(">BHIHHQHB", 2, 1, 14, 60, 0, 0, 0, 0xCE),
    ),
    "the end of a channel without a reason": ((50, 10), method_frame(1, 20, 40)),
    "a flow that is neither on nor off": ((50, 10), method_frame(1, 20, 20)),
    "an alarm without a word": ((20, 10), method_frame(0, 10, 60)),
    "the end of a channel that nobody has": ((20, 10), method_frame(999, 20, 40, struct.pack(">HBHH", 1, 0, 0, 0))),
    "answers that nobody has asked for": ((20, 10), method_frame(1, 50, 11) * 3),
    "frames smaller than any": ((10, 11), b"!" + method_frame(0, 10, 30, struct.pack(">HIH", 0, 1, 0))),
}


@pytest.mark.parametrize("lie", INVALID_REPLIES)
def test_invalid_server_replies_raise_only_typed_errors_in_time(lie: str) -> None:
    """Each operation runs twice, to cover the state after an error."""
    method, frames = INVALID_REPLIES[lie]
    with fake_server({method: frames}) as url:
        broker = AmqpBroker(url, {"timeout_s": 0.3, "connect_timeout": 1.0})
        for work in (
            lambda: broker.publish([message("m")]),
            lambda: poll_and_ack(broker),
            lambda: broker.take(["q"], 1, 0.0),
        ):
            for _ in range(2):
                began_at = time.monotonic()
                with suppress(*EXPECTED_ERRORS):
                    broker.open()
                    work()
                assert time.monotonic() - began_at < limit_s(BOUND_S * scale())
        broker.close()


def test_a_batch_of_declarations_may_outlast_the_timeout_of_one_command() -> None:
    """All delay queues are declared in one batch, which takes many seconds on a busy server."""
    with fake_server({}, 0.02 * scale()) as url:
        link = SharedAmqpConnection(AmqpAddress.parse(url, {"timeout_s": 1.0 * scale()}), "impatient")
        began_at = time.monotonic()
        Declarer(link).declare_all(level_declarations("classic"))
        assert time.monotonic() - began_at > 1.5 * scale(), "it was no long list"
        link.close()


def test_a_frame_max_below_the_amqp_minimum_is_a_configuration_error() -> None:
    method, frames = INVALID_REPLIES["frames smaller than any"]
    with fake_server({method: frames}) as url, pytest.raises(BrokerMisconfigured, match="frame_max"):
        AmqpBroker(url, {}).open()


# ---------------------------------------------------------------- corrupted traffic


@contextmanager
def corrupting_proxy(port: int, chance: random.Random, each_bytes: int) -> Iterator[tuple[int, Callable[[], None]]]:
    """Run a proxy that corrupts about one in `each_bytes` bytes from the server.

    Yield its port, and a function that stops the corruption and closes the existing connections.
    """
    listener = socket.create_server(("127.0.0.1", 0))
    is_over = threading.Event()
    callers: list[socket.socket] = []

    def pass_on(source: socket.socket, sink: socket.socket, spoils: bool) -> None:
        with suppress(OSError):
            while data := bytearray(source.recv(65536)):
                if spoils and not is_over.is_set() and chance.random() < len(data) / each_bytes:
                    data[chance.randrange(len(data))] = chance.randrange(256)
                sink.sendall(data)
        for end in (source, sink):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def lead(caller: socket.socket) -> None:
        callers.append(caller)
        with caller, socket.create_connection(("127.0.0.1", port)) as server:
            there = threading.Thread(target=pass_on, args=(caller, server, False), daemon=True)
            there.start()
            pass_on(server, caller, True)
            there.join()

    def accept() -> None:
        with suppress(OSError):
            while True:
                caller, _ = listener.accept()
                threading.Thread(target=lead, args=(caller,), daemon=True).start()

    def heal() -> None:
        is_over.set()
        for caller in callers:
            with suppress(OSError):
                caller.shutdown(socket.SHUT_RDWR)

    thread = threading.Thread(target=accept, daemon=True)
    thread.start()
    try:
        yield listener.getsockname()[1], heal
    finally:
        with suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)
        listener.close()
        thread.join(10.0)


@pytest.mark.proof
@pytest.mark.parametrize("seed", range(3))
def test_corrupted_traffic_raises_only_typed_errors_and_work_resumes_afterwards(rabbit_vhost: Vhost, seed: int) -> None:
    rabbit_vhost.declare("q")
    with corrupting_proxy(rabbit_vhost.server.port, random.Random(seed), 5_000) as (port, heal):
        broker = AmqpBroker(rabbit_vhost.url(port=port), {"timeout_s": 0.3, "connect_timeout": 1.0})
        ends_at = time.monotonic() + 3.0
        while time.monotonic() < ends_at:
            with suppress(*EXPECTED_ERRORS):
                broker.open()
                broker.publish([message(f"m{number}") for number in range(20)])
            with suppress(*EXPECTED_ERRORS):
                poll_and_ack(broker, 0.01)
        heal()
        received_ids: set[str] = set()

        def works() -> bool:
            with suppress(*EXPECTED_ERRORS):
                broker.open()
                broker.publish([message("at last")])
            with suppress(*EXPECTED_ERRORS):
                received_ids.update(poll_and_ack(broker))
            return "at last" in received_ids

        wait_until(works, BOUND_S * scale(), "work goes on")
        broker.close()


# ---------------------------------------------------------------- malformed messages

_DEEP: dict[str, Any] = {}
for _ in range(60):
    _DEEP = {"": _DEEP}
_VALID = {"id": "x", "task": "t", "eta": "2020-01-01T00:00:00+00:00", "retries": 0}
MALFORMED: Mapping[str, Properties] = {
    "nothing": Properties(),
    "marks-of-a-long-life": Properties(app_id="celeriac/1 999999999 0 sx 0:999999999:a:b"),
    "marks-of-other-copies": Properties(app_id="celeriac/1 1 0 r root:1:nonce:base", headers=encode_table({"id": "x"})),
    "a-large-table": Properties(headers=encode_table({f"h{number}": "x" * 100 for number in range(1000)})),
    "a-deep-table": Properties(headers=encode_table(_DEEP)),
    "types-that-nobody-has": Properties(content_type="x/y" * 80, content_encoding="rot13", priority=255, type="?"),
}


@pytest.mark.proof_variants("quorum")
@pytest.mark.never_rerun
@pytest.mark.usefixtures("slow_holds")
@pytest.mark.parametrize("kind", ["classic", "quorum"])
def test_malformed_foreign_messages_are_delivered_once_and_block_no_other_message(
    rabbit_vhost: Vhost, kind: str
) -> None:
    """A valid message follows each malformed one."""
    rabbit_vhost.declare("q", x_queue_type=kind)
    publisher = AmqpPublisher(SharedAmqpConnection(AmqpAddress.parse(rabbit_vhost.url(), PATIENT), "stranger"))
    broker = AmqpBroker(rabbit_vhost.url(), {**PATIENT, "amqp_hold_ttl_s": 1.0 * scale()})
    broker.open()
    generated = {repr(headers): Properties(headers=encode_table(headers)) for headers in examples(mutated(_VALID), 10)}
    strange = {**MALFORMED, **generated}
    for number, (name, properties) in enumerate(strange.items()):
        encoded = encode_properties(properties)
        publisher.publish([Outgoing("", "q", encoded, name.encode())])
        broker.publish([message(f"good {number}")])
    ids: list[str] = []
    count = 2 * len(strange)
    wait_until(lambda: ids.extend(poll_and_ack(broker)) or len(ids) >= count, BOUND_S * scale(), lambda: f"{ids} came")
    assert len(ids) == count
    assert {task_id for task_id in ids if task_id.startswith("good")} == {
        f"good {number}" for number in range(len(strange))
    }
    publisher.close()
    broker.close()
    assert rabbit_vhost.look("q") == []


# ---------------------------------------------------------------- unusual queues


def test_a_queue_that_is_a_stream_is_refused_by_name(rabbit_vhost: Vhost) -> None:
    """A stream keeps acknowledged messages and new consumers skip old ones, so tasks would be lost or repeated."""
    rabbit_vhost.declare("q", x_queue_type="stream")
    broker = AmqpBroker(rabbit_vhost.url(), PATIENT)
    broker.open()
    for use in (lambda: broker.publish([message("m")]), lambda: broker.take(["q"], 1, 0.0)):
        with pytest.raises(BrokerMisconfigured, match="queue 'q' is a stream"):
            use()
    with pytest.raises(BrokerRejected, match="queue 'q' is a stream"):
        broker.topology.check_queue("q")
    broker.close()


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    "arguments",
    [
        {"x_single_active_consumer": True},
        {"x_queue_mode": "lazy", "x_queue_version": 2},
        {"x_max_length": 100, "x_overflow": "reject-publish-dlx"},
        {"x_queue_type": "quorum", "x_delivery_limit": 2},
        {"x_dead_letter_exchange": "no-such-exchange", "x_message_ttl": 600_000, "x_expires": 600_000},
        {"x_of_another_product": "anything"},
    ],
    ids=lambda arguments: next(iter(arguments)),
)
def test_a_queue_with_unusual_arguments_delivers_each_message_once(
    rabbit_vhost: Vhost, arguments: dict[str, Any]
) -> None:
    rabbit_vhost.declare("q", **arguments)
    broker, other = AmqpBroker(rabbit_vhost.url(), PATIENT), AmqpBroker(rabbit_vhost.url(), PATIENT)
    broker.open()
    other.open()
    broker.publish([message(f"m{number}") for number in range(30)])
    ids: list[str] = []
    wait_until(lambda: ids.extend(poll_and_ack(broker)) or len(ids) >= 30, BOUND_S * scale(), lambda: f"{ids} came")
    broker.wakeups.listen([])
    broker.close()
    other.publish([message("later")])
    wait_until(lambda: ids.extend(poll_and_ack(other)) or "later" in ids, BOUND_S * scale(), lambda: f"{ids} came")
    assert len(ids) == len(set(ids)) == 31
    other.close()


@pytest.mark.never_rerun
def test_a_message_released_more_often_than_the_delivery_limit_is_not_lost(rabbit_vhost: Vhost) -> None:
    """RabbitMQ 4 has a default delivery limit of 20. This queue's limit is 2."""
    rabbit_vhost.declare("q", x_queue_type="quorum", x_delivery_limit=2)
    broker = AmqpBroker(rabbit_vhost.url(), PATIENT)
    broker.open()
    broker.publish([message("m")])
    for _ in range(6):
        (delivery,) = wait_until(lambda: broker.take(["q"], 1, 1.0), BOUND_S * scale(), "it comes back")
        assert (delivery.message.id, delivery.crashes) == ("m", 0)
        broker.settle([Settlement(delivery.receipt, Requeue())])
    broker.close()


def test_nothing_is_used_that_rabbitmq_4_has_removed(rabbit_vhost: Vhost) -> None:
    """The adapter uses neither transient non-exclusive queues nor global prefetch."""
    app = Celeriac("t", broker=rabbit_vhost.url(), backend="rpc://", set_as_current=False)
    # Twenty-eight quorum queues take their time on a busy machine, and the type does not matter here.
    app.conf.update(broker_native_delayed_delivery_queue_type="classic", broker_connection_timeout=BOUND_S * scale())
    broker: Any = app._celeriac.make_broker()
    broker.open()
    with app:
        app.send_task("t.now", queue="q")
        app.send_task("t.later", queue="q", countdown=2**27 + 60)  # long enough to declare every delay level
        (held,) = wait_until(
            lambda: broker.wakeups.listen(["q"]) and broker.take(["q"], 1, 1.0), BOUND_S * scale(), "it comes"
        )
        broker.report_running([held.receipt.key])
        listeners = [
            broker.bus.subscribe([topic]) for topic in ("celery.pidbox", "reply.celery.pidbox/a", "celeryev/#", "other")
        ]
        broker.admin.dead("q", 10)
        queues = [rabbit_vhost.queue(name) for name in rabbit_vhost.names()]
        channels = wait_until(
            lambda: rabbit_vhost.server.http("GET", f"vhosts/{rabbit_vhost.quoted}/channels"),
            BOUND_S * scale(),
            "channels",
        )
        assert len(queues) > 30
        assert [queue["name"] for queue in queues if not (queue["durable"] or queue["exclusive"])] == []
        assert {channel.get("global_prefetch_count", 0) for channel in channels} == {0}
        for listener in listeners:
            listener.close()
    broker.close()
