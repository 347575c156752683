"""Publishing to RabbitMQ: confirms, returns, lost connections and alarms."""

from __future__ import annotations

import asyncio
import os
import random
import select
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from celeriac import Celeriac
from celeriac.adapters.amqp.client.channel import ChannelEnded, ChannelEvent
from celeriac.adapters.amqp.client.errors import ChannelRefused
from celeriac.adapters.amqp.client.publisher import _RECENT_USE_S, AmqpPublisher, Outgoing, Unroutable
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.client.transport import AmqpSocket
from celeriac.adapters.amqp.client.url import AmqpAddress
from celeriac.adapters.amqp.codec import methods, replies, spec
from celeriac.adapters.amqp.codec.frames import Method
from celeriac.adapters.amqp.codec.properties import Properties, encode_properties
from celeriac.adapters.base.errors import StoreMisconfigured, StoreRejected, StoreUnavailable
from celeriac.exceptions import BrokerRejected
from celeriac_conformance.clients import scale
from celeriac_conformance.proxy import FaultyProxy
from support.interrupts import interrupted_everywhere
from support.servers.rabbit import PATIENT, Rabbit, RabbitServer, Vhost
from support.waiting import eventually

pytestmark = pytest.mark.slow

BOUND_S = 2.0 * scale()
"""A short timeout that a healthy server still meets."""
PERSISTENT = encode_properties(Properties(delivery_mode=2))
TRANSIENT = encode_properties(Properties(delivery_mode=1))


@pytest.fixture
def publisher(rabbit_url: str) -> Iterator[AmqpPublisher]:
    instance = AmqpPublisher(SharedAmqpConnection(AmqpAddress.parse(rabbit_url, PATIENT), "test of publishing", 0))
    yield instance
    instance.close()


@pytest.fixture
def proxied(rabbit_vhost: Vhost, proxy: FaultyProxy) -> Iterator[AmqpPublisher]:
    address = AmqpAddress.parse(rabbit_vhost.url(port=proxy.port), {"timeout_s": BOUND_S})
    instance = AmqpPublisher(SharedAmqpConnection(address, "test of publishing", 0))
    yield instance
    instance.close()


def to(queue: str, body: bytes = b"", properties: bytes = PERSISTENT) -> Outgoing:
    return Outgoing("", queue, properties, body)


def bodies(vhost: Vhost, queue: str) -> list[bytes]:
    return [message.body for message in vhost.take(queue, 100_000)]


class Counter:
    """Counts a queue's messages with a passive declare, because the management API lags."""

    def __init__(self, url: str) -> None:
        self.connection = SharedAmqpConnection(AmqpAddress.parse(url, PATIENT), "counter", 0)

    def __call__(self, queue: str) -> int:
        channel = self.connection.open_channel(_ignore_event)
        asked = channel.call(methods.queue_declare_passive(channel.number, queue), spec.Queue.DeclareOk)
        assert isinstance(asked, Method)
        reply = replies.read_method(asked)
        assert isinstance(reply, spec.Queue.DeclareOk)
        channel.close()
        return reply.message_count


def _ignore_event(_: ChannelEvent) -> None:
    pass


@pytest.fixture
def count(rabbit_url: str) -> Iterator[Counter]:
    counter = Counter(rabbit_url)
    yield counter
    counter.connection.close()


# ---------------------------------------------------------------- confirmed messages


@pytest.mark.never_rerun
def test_published_messages_are_stored_once_when_publish_returns(
    publisher: AmqpPublisher, rabbit_vhost: Vhost, count: Counter
) -> None:
    rabbit_vhost.declare("q")

    publisher.publish([to("q", b"one"), to("q", b""), to("q", b"three")])

    assert count("q") == 3
    assert bodies(rabbit_vhost, "q") == [b"one", b"", b"three"]


def test_nothing_to_publish_needs_no_server() -> None:
    publisher = AmqpPublisher(SharedAmqpConnection(AmqpAddress.parse("amqp://127.0.0.1:1", {}), "test of publishing"))

    publisher.publish([])

    assert not publisher.connection.is_open


def test_after_an_interrupt_anywhere_each_message_still_gets_its_own_confirm(
    proxied: AmqpPublisher, rabbit_vhost: Vhost
) -> None:
    def later() -> bool:
        with suppress(StoreUnavailable):  # an interrupt in the middle of a write ends the connection
            proxied.connection.poll_events()
        with pytest.raises(Unroutable):  # the confirm of an earlier message would end the call before the return
            proxied.publish([to("missing")])
        return True

    rabbit_vhost.declare("q")
    proxied.publish([to("q")])
    assert interrupted_everywhere(lambda: proxied.publish([to("q", properties=TRANSIENT)]), later) > 30


@pytest.mark.never_rerun
def test_a_batch_larger_than_the_confirm_window_is_stored_once_and_in_order(
    publisher: AmqpPublisher, rabbit_vhost: Vhost
) -> None:
    rabbit_vhost.declare("q")
    sent = [b"%d" % number for number in range(5000)]

    publisher.publish([to("q", body, TRANSIENT) for body in sent])

    assert bodies(rabbit_vhost, "q") == sent


def test_a_body_over_many_frames_arrives_whole(publisher: AmqpPublisher, rabbit_vhost: Vhost) -> None:
    rabbit_vhost.declare("q")
    body = os.urandom(1_500_000)

    publisher.publish([to("q", b"before"), to("q", body), to("q", b"behind")])

    assert bodies(rabbit_vhost, "q") == [b"before", body, b"behind"]


@pytest.mark.never_rerun
def test_threads_that_share_a_publisher_store_each_message_once(
    publisher: AmqpPublisher, rabbit_vhost: Vhost, count: Counter
) -> None:
    names = [f"q{number}" for number in range(8)]
    for each in names:
        rabbit_vhost.declare(each)
    wrong: list[object] = []

    def work(queue: str) -> None:
        try:
            for done in range(40):
                publisher.publish([to(queue, b"%d" % done)])
                if done % 10 == 0 and count(queue) != done + 1:
                    wrong.append((queue, done))
        except BaseException as exc:
            wrong.append(exc)

    threads = [threading.Thread(target=work, args=(name,)) for name in names]
    for each in threads:
        each.start()
    for each in threads:
        each.join(120.0)

    assert wrong == []
    assert publisher.connection.epoch == 1
    assert [bodies(rabbit_vhost, name) for name in names] == [[b"%d" % n for n in range(40)]] * len(names)


# ---------------------------------------------------------------- returned and rejected messages


def test_an_unroutable_error_gives_the_positions_of_the_unsent_messages(
    publisher: AmqpPublisher, rabbit_vhost: Vhost
) -> None:
    rabbit_vhost.declare("q")
    batch = [to("q", b"0"), to("nowhere", b"1"), to("q", b"2"), to("nowhere", b"1"), to("elsewhere", b"1")]

    with pytest.raises(Unroutable, match="queue 'nowhere'") as refused:
        publisher.publish(batch)

    assert isinstance(refused.value, StoreRejected)
    assert (refused.value.code, refused.value.unsent) == (312, (1, 3, 4))
    assert bodies(rabbit_vhost, "q") == [b"0", b"2"]
    publisher.publish([to("q", b"3")])
    assert publisher.connection.epoch == 1


def test_only_the_thread_whose_message_was_returned_gets_an_unroutable_error(
    publisher: AmqpPublisher, rabbit_vhost: Vhost
) -> None:
    rabbit_vhost.declare("q")
    ends: dict[str, list[object]] = {"q": [], "nowhere": []}

    def work(queue: str) -> None:
        for number in range(50):
            try:
                publisher.publish([to(queue, b"%d" % number)])
                ends[queue].append("taken")
            except Unroutable as exc:
                ends[queue].append(exc.unsent)

    threads = [threading.Thread(target=work, args=(queue,)) for queue in ends]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60.0)

    assert ends == {"q": ["taken"] * 50, "nowhere": [(0,)] * 50}


def test_a_missing_exchange_is_named_in_the_error_and_the_next_publish_succeeds(
    publisher: AmqpPublisher, rabbit_vhost: Vhost
) -> None:
    rabbit_vhost.declare("q")

    with pytest.raises(ChannelRefused, match="no exchange 'missing'") as refused:
        publisher.publish([Outgoing("missing", "q", PERSISTENT, b"")])

    assert refused.value.code == 404
    publisher.publish([to("q", b"next")])
    assert bodies(rabbit_vhost, "q") == [b"next"]
    assert publisher.connection.epoch == 1


def test_a_rejected_message_does_not_cause_a_rejection_in_other_publishing_threads(
    publisher: AmqpPublisher, rabbit_vhost: Vhost
) -> None:
    """The server closes the shared channel without saying which message caused the error."""
    rabbit_vhost.declare("plain")
    foreign = to("plain", b"foreign", encode_properties(Properties(delivery_mode=2, user_id="somebody-else")))
    over = threading.Event()
    seen: list[BaseException] = []

    def go_on() -> None:
        while not over.is_set():
            try:
                publisher.publish([to("plain", b"good")])
            except BaseException as exc:
                seen.append(exc)

    others = [threading.Thread(target=go_on) for _ in range(3)]
    for thread in others:
        thread.start()
    for _ in range(20):
        with pytest.raises((StoreRejected, StoreUnavailable)):
            publisher.publish([foreign])
    over.set()
    for thread in others:
        thread.join(60.0)
    assert [type(error) for error in seen if not isinstance(error, StoreUnavailable)] == []
    with pytest.raises(StoreRejected, match="user_id"):
        publisher.publish([foreign])
    assert b"foreign" not in bodies(rabbit_vhost, "plain")


def test_publishing_to_a_full_queue_is_a_transient_error(publisher: AmqpPublisher, rabbit_vhost: Vhost) -> None:
    rabbit_vhost.declare("q", x_max_length=2, x_overflow="reject-publish")
    publisher.publish([to("q", b"1"), to("q", b"2")])

    with pytest.raises(StoreUnavailable, match=r"queue 'q'.*full") as refused:
        publisher.publish([to("q", b"3")])

    assert refused.value.maybe_done is False
    assert bodies(rabbit_vhost, "q") == [b"1", b"2"]
    publisher.publish([to("q", b"3")])


def test_a_full_queue_is_reported_even_if_another_message_of_the_batch_is_unroutable(
    publisher: AmqpPublisher, rabbit_vhost: Vhost
) -> None:
    """A caller that saw only Unroutable would republish the returned message and assume that the other was stored."""
    rabbit_vhost.declare("full", x_max_length=1, x_overflow="reject-publish")
    publisher.publish([to("full", b"1")])

    with pytest.raises(StoreUnavailable, match="queue 'full'") as refused:
        publisher.publish([to("full", b"2"), to("nowhere", b"3")])

    assert refused.value.maybe_done is False


def test_a_missing_write_permission_is_a_configuration_error(rabbit_server: Rabbit, rabbit_vhost: Vhost) -> None:
    rabbit_vhost.declare("q")
    user = f"reader-of-{rabbit_vhost.name}"
    rabbit_server.make_user(user)
    try:
        rabbit_server.allow(user, rabbit_vhost.name, write="^$")
        publisher = AmqpPublisher(SharedAmqpConnection(AmqpAddress.parse(rabbit_vhost.url(user=user), {}), "test", 0))

        with pytest.raises(StoreMisconfigured, match="permission write on the exchange"):
            publisher.publish([Outgoing("amq.topic", "k", PERSISTENT, b"")])
        publisher.close()
    finally:
        rabbit_server.drop_user(user)


# ---------------------------------------------------------------- lost connections


@pytest.mark.never_rerun
def test_publish_reconnects_after_an_idle_connection_was_lost(publisher: AmqpPublisher, rabbit_vhost: Vhost) -> None:
    rabbit_vhost.declare("q")
    publisher.publish([to("q", b"1")])
    descriptor = publisher.connection.fileno()

    def is_closed() -> bool:
        # The list of connections lags, so repeat until this one is closed.
        rabbit_vhost.close_connections()
        return bool(select.select([descriptor], [], [], 0.0)[0])

    eventually(is_closed, within_s=15.0)
    time.sleep(_RECENT_USE_S)  # a connection that was used more recently is not checked before a publish

    publisher.publish([to("q", b"2")])

    assert bodies(rabbit_vhost, "q") == [b"1", b"2"]
    assert publisher.connection.epoch == 2


@pytest.mark.never_rerun
def test_a_connection_lost_before_the_confirm_raises_with_maybe_done(
    proxied: AmqpPublisher, proxy: FaultyProxy, rabbit_vhost: Vhost, count: Counter
) -> None:
    rabbit_vhost.declare("q")
    proxied.publish([to("q", b"0")])
    proxy.stall("to_client")
    failed: list[BaseException] = []

    def work() -> None:
        try:
            proxied.publish([to("q", b"1")], timeout_s=60.0)
        except BaseException as exc:
            failed.append(exc)

    thread = threading.Thread(target=work)
    thread.start()
    eventually(lambda: count("q") == 2)
    proxy.reset()
    thread.join(30.0)
    proxy.heal()

    assert [type(error) for error in failed] == [StoreUnavailable]
    assert isinstance(failed[0], StoreUnavailable)
    assert (failed[0].maybe_done, failed[0].maybe_sent) == (True, True)
    proxied.publish([to("q", b"2")])
    assert bodies(rabbit_vhost, "q") == [b"0", b"1", b"2"]


def test_a_publish_without_a_confirm_times_out(proxied: AmqpPublisher, proxy: FaultyProxy, rabbit_vhost: Vhost) -> None:
    rabbit_vhost.declare("q")
    proxied.publish([to("q", b"0")])
    proxy.black_hole()

    with pytest.raises(StoreUnavailable, match="did not answer within") as failed:
        proxied.publish([to("q", b"1")])

    assert failed.value.maybe_done
    proxy.heal()
    proxied.publish([to("q", b"2")])
    assert bodies(rabbit_vhost, "q") == [b"0", b"2"]


def test_a_large_batch_may_outlast_the_timeout_while_confirms_keep_arriving(
    proxied: AmqpPublisher, proxy: FaultyProxy, rabbit_vhost: Vhost, count: Counter
) -> None:
    rabbit_vhost.declare("q")
    proxied.publish([to("q", b"0", TRANSIENT)])
    # There are more than 20 windows, each of which waits for a round trip.
    proxy.delay(0.2)

    proxied.publish([to("q", b"%d" % number, TRANSIENT) for number in range(1, 12_000)])

    proxy.delay(0.0)
    assert count("q") == 12_000


def test_a_publish_times_out_when_the_server_stops_reading(
    proxied: AmqpPublisher, proxy: FaultyProxy, rabbit_vhost: Vhost
) -> None:
    rabbit_vhost.declare("q")
    proxied.publish([to("q", b"0")])
    proxy.stall("to_server")

    with pytest.raises(StoreUnavailable, match=r"did not answer within|accepted no data for"):
        proxied.publish([to("q", os.urandom(30_000_000))])

    proxy.heal()
    proxied.publish([to("q", b"2")])
    assert bodies(rabbit_vhost, "q") == [b"0", b"2"]


def test_a_large_write_may_outlast_the_timeout_while_the_server_keeps_reading() -> None:
    size, received_bytes = 5_000_000, 0
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
        port: int = listener.getsockname()[1]
        sock = AmqpSocket(("127.0.0.1", port), BOUND_S, None)
        assert sock._sock is not None
        sock._sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
        writer = threading.Thread(target=sock.write, args=(bytes(size), 0.5 * scale()))
        peer, _ = listener.accept()
        with peer:
            writer.start()
            while received_bytes < size and writer.is_alive():
                received_bytes += len(peer.recv(1 << 16))
                time.sleep(0.01 * scale())
            writer.join(BOUND_S)
            assert sock.wrote_bytes == size
    sock.close()


@pytest.mark.never_rerun
def test_a_rejected_async_send_leaves_the_others_of_its_batch_published_once(
    rabbit_vhost: Vhost,
) -> None:
    async def send() -> list[object]:
        with Celeriac("t", broker=rabbit_vhost.url(), set_as_current=False) as app:
            calls = [
                app.asend_task("t.a"),
                app.asend_task("t.b", exchange="amq.direct", routing_key="nobody"),
                app.asend_task("t.c"),
            ]
            return list(await asyncio.gather(*calls, return_exceptions=True))

    ends = asyncio.run(send())
    assert [isinstance(outcome, BrokerRejected) for outcome in ends] == [False, True, False]
    sent = [message.properties["headers"]["task"] for message in rabbit_vhost.take("celery")]
    assert sorted(sent) == ["t.a", "t.c"]


def test_a_forked_child_publishes_on_a_connection_of_its_own(publisher: AmqpPublisher, rabbit_vhost: Vhost) -> None:
    rabbit_vhost.declare("q")
    publisher.publish([to("q", b"parent")])
    pid = os.fork()
    if pid == 0:
        try:
            publisher.publish([to("q", b"child")])
            os._exit(0 if publisher.connection.epoch == 2 else 2)
        finally:
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0

    publisher.publish([to("q", b"parent again")])

    assert publisher.connection.epoch == 1
    assert bodies(rabbit_vhost, "q") == [b"parent", b"child", b"parent again"]


# ---------------------------------------------------------------- alarms


def test_an_alarm_blocks_only_publishers_and_is_named_in_the_error(rabbit_of_stages: RabbitServer) -> None:
    vhost = rabbit_of_stages.make_vhost()
    vhost.declare("q")
    address = AmqpAddress.parse(vhost.url(), {"timeout_s": BOUND_S})
    events: list[ChannelEvent] = []
    work = SharedAmqpConnection(address, "work")
    publisher = AmqpPublisher(SharedAmqpConnection(address, "send", 0))
    channel = work.open_channel(events.append)
    publisher.publish([to("q", b"before")])
    waiter = threading.Thread(target=publisher.publish, args=([to("q", b"waited")], 60.0))
    with rabbit_of_stages.short_of_memory():
        eventually(lambda: "memory" in rabbit_of_stages.alarms(), within_s=30.0)

        with pytest.raises(StoreUnavailable, match=r"alarm.*low on memory") as first:
            publisher.publish([to("q", b"in doubt")])
        with pytest.raises(StoreUnavailable, match=r"blocks publishing.*low on memory") as second:
            publisher.publish([to("q", b"not sent")])

        assert (first.value.maybe_sent, second.value.maybe_sent) == (True, False)
        assert (first.value.maybe_done, second.value.maybe_done) == (True, False)
        assert publisher.connection.is_blocked
        assert not work.is_blocked
        channel.call(methods.queue_declare_passive(channel.number, "q"), spec.Queue.DeclareOk)
        assert not [event for event in events if isinstance(event, ChannelEnded)]
        waiter.start()
    waiter.join(60.0)

    assert not publisher.connection.is_blocked
    assert bodies(vhost, "q") == [b"before", b"in doubt", b"waited"]
    publisher.close()
    work.close()
    vhost.drop()


@pytest.mark.never_rerun
@pytest.mark.proof
def test_confirmed_messages_are_stored_once_despite_random_connection_cuts(
    proxied: AmqpPublisher, proxy: FaultyProxy, rabbit_vhost: Vhost
) -> None:
    rabbit_vhost.declare("q")
    confirmed: list[bytes] = []
    strange: list[BaseException] = []
    is_over = threading.Event()

    def work(name: str) -> None:
        number = 0
        while not is_over.is_set():
            batch = [b"%s-%d" % (name.encode(), number + offset) for offset in range(7)]
            number += len(batch)
            try:
                proxied.publish([to("q", body) for body in batch])
                confirmed.extend(batch)
            except StoreUnavailable:
                continue
            except BaseException as exc:
                strange.append(exc)
                return

    threads = [threading.Thread(target=work, args=(name,)) for name in "abcdef"]
    for thread in threads:
        thread.start()
    chance = random.Random(7)
    # On a busy machine, several cuts may hit the same connection.
    cuts = 0
    while (cuts < 40 or proxied.connection.epoch <= 20) and not strange:
        cuts += 1
        at = len(confirmed)
        while len(confirmed) < at + chance.randrange(200) and not strange:
            is_over.wait(0.002)
        proxy.cut_after(chance.randrange(4000), chance.choice(("to_client", "to_server")))
    is_over.set()
    for thread in threads:
        thread.join(60.0)
    proxy.heal()

    assert strange == []
    assert not any(thread.is_alive() for thread in threads)
    stored = bodies(rabbit_vhost, "q")
    assert set(confirmed) <= set(stored)
    assert len(stored) == len(set(stored))
    assert proxied.connection.epoch > 20


@pytest.mark.never_rerun
def test_a_nack_replaces_the_channel_and_loses_no_message_of_other_threads(
    publisher: AmqpPublisher, rabbit_vhost: Vhost, count: Counter
) -> None:
    """A channel that published to a quorum queue during an election would get nacks forever."""
    rabbit_vhost.declare("q")
    rabbit_vhost.declare("full", x_max_length=0, x_overflow="reject-publish")

    def be_refused() -> None:
        with pytest.raises(StoreUnavailable, match="did not accept 1 of 1"):
            publisher.publish([to("full")])

    publisher.publish([to("q")])
    first = publisher._channel
    be_refused()
    publisher.publish([to("q")])
    assert publisher._channel is not first

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(lambda turn: be_refused() if turn % 2 else publisher.publish([to("q")]), range(1000)))
    assert count("q") == 502
