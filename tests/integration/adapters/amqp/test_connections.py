"""The shared AMQP connection: channels, threads, heartbeats, failover and errors."""

from __future__ import annotations

import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest

from celeriac._core.model.runs.shield import shields
from celeriac.adapters.amqp.client.channel import (
    AmqpChannel,
    AmqpQueueCounts,
    ChannelEnded,
    ChannelEvent,
    PendingReply,
    parse_counts,
)
from celeriac.adapters.amqp.client.errors import ChannelRefused
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.client.url import AmqpAddress
from celeriac.adapters.amqp.codec import methods, replies, spec
from celeriac.adapters.amqp.codec.frames import Deliver, GetOk, Method
from celeriac.adapters.amqp.codec.properties import Properties, encode_properties
from celeriac.adapters.amqp.codec.publishing import publish_frames
from celeriac.adapters.base.errors import StoreUnavailable
from celeriac_conformance.proxy import FaultyProxy
from support.forking import in_child
from support.servers.ports import free_port
from support.servers.rabbit import PATIENT, Rabbit, Vhost
from support.waiting import SCALE, eventually

pytestmark = pytest.mark.slow

HEARTBEAT_S = max(1, round(SCALE))
"""The shortest heartbeat interval that a busy machine can keep up with."""
PROPERTIES = encode_properties(Properties(delivery_mode=1))


@pytest.fixture
def address(rabbit_url: str) -> AmqpAddress:
    return AmqpAddress.parse(rabbit_url, PATIENT)


@pytest.fixture
def link(address: AmqpAddress) -> Iterator[SharedAmqpConnection]:
    """A connection without heartbeats, so that the heartbeat thread never reads from it."""
    connection = SharedAmqpConnection(address, "test of links", 0)
    yield connection
    connection.close()


@pytest.fixture
def proxied_address(rabbit_vhost: Vhost, proxy: FaultyProxy) -> AmqpAddress:
    return AmqpAddress.parse(rabbit_vhost.url(port=proxy.port), PATIENT)


@pytest.fixture
def proxied(proxied_address: AmqpAddress) -> Iterator[SharedAmqpConnection]:
    """Like `link`, but through the fault proxy."""
    connection = SharedAmqpConnection(proxied_address, "test of links", 0)
    yield connection
    connection.close()


def ignore_event(_: ChannelEvent) -> None:
    """An event handler for channels that expect no events."""


def declare(channel: AmqpChannel, name: str) -> AmqpQueueCounts:
    asked = channel.call(
        methods.queue_declare(channel.number, name, durable=False, exclusive=True), spec.Queue.DeclareOk
    )
    return parse_counts(asked)


def inspect(channel: AmqpChannel, name: str) -> AmqpQueueCounts:
    return parse_counts(channel.call(methods.queue_declare_passive(channel.number, name), spec.Queue.DeclareOk))


def publish(channel: AmqpChannel, queue: str, *bodies: bytes) -> None:
    channel.send(b"".join(publish_frames(channel.number, "", queue, PROPERTIES, body, 4096, False) for body in bodies))


def consume(channel: AmqpChannel, queue: str) -> None:
    channel.call(methods.basic_consume(channel.number, queue, "c", no_ack=True), spec.Basic.ConsumeOk)


def is_readable(fd: int, wait_s: float = 0.0) -> bool:
    return bool(select.select([fd], [], [], wait_s)[0])


# ---------------------------------------------------------------- connections and channels


def test_a_connection_opens_at_first_use_and_has_the_server_properties(link: SharedAmqpConnection) -> None:
    assert (link.is_open, link.epoch) == (False, 0)

    channel = link.open_channel(ignore_event)

    assert (link.is_open, link.epoch, channel.epoch) == (True, 1, 1)
    assert link.server["product"] == "RabbitMQ"
    assert link.server["capabilities"]["consumer_cancel_notify"] is True


def test_the_server_knows_the_connection_by_its_name(link: SharedAmqpConnection, rabbit_vhost: Vhost) -> None:
    link.open()

    def names() -> set[str]:
        return {connection["client_properties"]["connection_name"] for connection in rabbit_vhost.connections()}

    eventually(lambda: names() == {"test of links"}, within_s=15.0)


def test_several_commands_in_one_write_are_answered_in_their_order(link: SharedAmqpConnection) -> None:
    channel = link.open_channel(ignore_event)
    declare(channel, "q")
    publish(channel, "q", b"one", b"two")

    first, second, third = channel.calls([(methods.basic_get(channel.number, "q", no_ack=True), spec.Basic.GetOk)] * 3)

    assert isinstance(first, GetOk)
    assert isinstance(second, GetOk)
    assert (first.body, first.messages, second.body) == (b"one", 1, b"two")
    assert isinstance(third, Method)
    assert isinstance(replies.read_method(third), spec.Basic.GetEmpty)


def test_each_channel_has_its_own_event_handler(link: SharedAmqpConnection) -> None:
    events: dict[str, list[ChannelEvent]] = {"a": [], "b": []}
    channels = {name: link.open_channel(events[name].append) for name in events}
    for name, channel in channels.items():
        declare(channel, name)
        consume(channel, name)
    publish(channels["a"], "b", b"for b")
    publish(channels["b"], "a", b"for a")

    while not all(events.values()):
        assert link.poll_events(5.0)

    assert {
        name: [event.body for event in received if isinstance(event, Deliver)] for name, received in events.items()
    } == {
        "a": [b"for a"],
        "b": [b"for b"],
    }


def test_the_number_of_a_closed_channel_is_reused(link: SharedAmqpConnection) -> None:
    events: list[ChannelEvent] = []
    first = link.open_channel(events.append)

    first.close()
    first.close()

    assert (first.is_open, events) == (False, [])
    assert link.open_channel(ignore_event).number == first.number
    with pytest.raises(StoreUnavailable, match="closed"):
        declare(first, "q")


def test_closing_ends_the_channels_and_the_next_use_reconnects(link: SharedAmqpConnection) -> None:
    events: list[ChannelEvent] = []
    channel = link.open_channel(events.append)

    link.close()
    link.close()

    assert (link.is_open, channel.is_open) == (False, False)
    assert [type(event) for event in events] == [ChannelEnded]
    assert link.open_channel(ignore_event).epoch == 2


# ---------------------------------------------------------------- threads


def test_threads_share_a_connection_and_each_gets_its_own_answers(link: SharedAmqpConnection) -> None:
    wrong: list[object] = []

    def work(name: str) -> None:
        try:
            channel = link.open_channel(ignore_event)
            for round_ in range(30):
                queue = f"{name}-{round_}"
                if declare(channel, queue).queue != queue or inspect(channel, queue).queue != queue:
                    wrong.append(queue)
        except BaseException as exc:
            wrong.append(exc)

    threads = [threading.Thread(target=work, args=(f"t{n}",)) for n in range(12)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60.0)

    assert (wrong, link.epoch) == ([], 1)
    assert not any(thread.is_alive() for thread in threads)


def test_threads_share_a_channel(link: SharedAmqpConnection) -> None:
    channel = link.open_channel(ignore_event)
    wrong: list[object] = []

    def work(name: str) -> None:
        for round_ in range(30):
            queue = f"{name}-{round_}"
            if declare(channel, queue).queue != queue:
                wrong.append(queue)

    threads = [threading.Thread(target=work, args=(f"t{n}",)) for n in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60.0)

    assert wrong == []


def test_a_thread_that_waits_for_deliveries_does_not_block_commands_of_other_threads(
    link: SharedAmqpConnection,
) -> None:
    events: list[ChannelEvent] = []
    listening = link.open_channel(events.append)
    declare(listening, "q")
    consume(listening, "q")
    asking = link.open_channel(ignore_event)
    poll_results: list[bool] = []
    waiter = threading.Thread(target=lambda: poll_results.append(link.poll_events(60.0)))
    waiter.start()

    for _ in range(20):
        assert inspect(asking, "q").consumers == 1
    assert waiter.is_alive()
    publish(asking, "q", b"at last")
    waiter.join(30.0)

    assert poll_results == [True]
    assert [event.body for event in events if isinstance(event, Deliver)] == [b"at last"]


def test_every_thread_that_waits_in_poll_events_is_woken_by_a_delivery(link: SharedAmqpConnection) -> None:
    channel = link.open_channel(ignore_event)
    declare(channel, "q")
    consume(channel, "q")
    poll_results: list[bool] = []
    waiters = [threading.Thread(target=lambda: poll_results.append(link.poll_events(60.0))) for _ in range(4)]
    for waiter in waiters:
        waiter.start()

    while any(waiter.is_alive() for waiter in waiters):
        publish(channel, "q", b"!")
        time.sleep(0.01)

    assert poll_results == [True] * 4


def test_only_the_designated_reader_thread_dispatches_events(link: SharedAmqpConnection) -> None:
    handler_threads: list[int] = []
    channel = link.open_channel(lambda _: handler_threads.append(threading.get_ident()))
    declare(channel, "q")
    consume(channel, "q")
    link.has_reader = True
    poll_results: list[bool] = []
    waiter = threading.Thread(target=lambda: poll_results.append(link.poll_events(60.0)))
    waiter.start()
    # A waiter is woken only by events that arrive after it starts to wait.
    eventually(lambda: link._reading._watchers)
    publish(channel, "q", b"!")

    eventually(lambda: link.poll_events() or handler_threads)
    waiter.join(30.0)

    assert (poll_results, handler_threads) == ([True], [threading.get_ident()])


def test_poll_events_returns_false_when_nothing_arrives(link: SharedAmqpConnection) -> None:
    link.open()

    assert link.poll_events() is False
    assert link.poll_events(0.05) is False


def test_an_event_handler_may_publish_but_not_wait_for_a_reply(link: SharedAmqpConnection) -> None:
    """The handler runs on the reading thread, so it could never read the reply."""
    refused: list[Exception] = []

    def answer(event: ChannelEvent) -> None:
        if isinstance(event, Deliver) and event.body == b"ping":
            publish(channel, "q", b"pong")
            try:
                inspect(channel, "q")
            except StoreUnavailable as exc:
                refused.append(exc)
        else:
            events.append(event)

    events: list[ChannelEvent] = []
    channel = link.open_channel(answer)
    declare(channel, "q")
    consume(channel, "q")
    publish(channel, "q", b"ping")

    while not events:
        assert link.poll_events(5.0)

    assert [event.body for event in events if isinstance(event, Deliver)] == [b"pong"]
    assert len(refused) == 1


# ---------------------------------------------------------------- the descriptor


def test_the_descriptor_is_readable_only_while_data_is_unread(link: SharedAmqpConnection) -> None:
    events: list[ChannelEvent] = []
    channel = link.open_channel(events.append)
    declare(channel, "q")
    consume(channel, "q")
    link.poll_events(is_reader=True)
    fd = link.fileno()
    assert not is_readable(fd)

    publish(channel, "q", b"!")

    assert is_readable(fd, 10.0)
    while not events:
        link.poll_events(is_reader=True)
    assert not is_readable(fd)


def test_the_descriptor_is_readable_after_another_thread_has_read_an_event(link: SharedAmqpConnection) -> None:
    events: list[ChannelEvent] = []
    channel = link.open_channel(events.append)
    declare(channel, "q")
    consume(channel, "q")
    fd = link.fileno()
    link.poll_events(is_reader=True)

    def ask() -> None:
        publish(channel, "q", b"!")
        while not events:
            inspect(channel, "q")

    other = threading.Thread(target=ask)
    other.start()
    other.join(30.0)

    assert len(events) == 1
    assert is_readable(fd)
    other = threading.Thread(target=link.poll_events)
    other.start()
    other.join(30.0)
    assert is_readable(fd)
    link.poll_events(is_reader=True)
    assert not is_readable(fd)


@pytest.mark.never_rerun
def test_the_descriptor_stays_when_the_connection_is_lost_and_comes_back(
    proxied: SharedAmqpConnection, proxy: FaultyProxy
) -> None:
    events: list[ChannelEvent] = []
    first = proxied.open_channel(ignore_event)
    fd = proxied.fileno()
    assert not is_readable(fd)

    proxy.reset()

    assert is_readable(fd, 10.0)
    with pytest.raises(StoreUnavailable):
        proxied.poll_events(is_reader=True)
    assert not first.is_open
    channel = proxied.open_channel(events.append)
    declare(channel, "q")
    consume(channel, "q")
    proxied.poll_events(is_reader=True)
    assert (proxied.fileno(), proxied.epoch) == (fd, 2)
    eventually(lambda: proxied.poll_events(is_reader=True) or not is_readable(fd))
    publish(channel, "q", b"!")
    assert is_readable(fd, 10.0)


# ---------------------------------------------------------------- channel errors and lost connections


def test_a_refused_command_ends_its_channel_and_no_other(link: SharedAmqpConnection) -> None:
    events: list[ChannelEvent] = []
    channel, other = link.open_channel(events.append), link.open_channel(ignore_event)

    with pytest.raises(ChannelRefused, match="does not exist") as refused:
        inspect(channel, "nowhere")

    assert (refused.value.code, "nowhere" in refused.value.reason) == (404, True)
    assert (channel.is_open, other.is_open, link.epoch) == (False, True, 1)
    assert [type(event) for event in events] == [ChannelEnded]
    with pytest.raises(ChannelRefused):
        inspect(channel, "nowhere")
    assert declare(other, "q").queue == "q"
    assert link.open_channel(ignore_event).number == channel.number


def test_commands_before_a_refused_command_take_effect_and_later_ones_do_not(
    link: SharedAmqpConnection,
) -> None:
    channel, other = link.open_channel(ignore_event), link.open_channel(ignore_event)
    number = channel.number

    def declaring(name: str) -> tuple[bytes, replies.Kind]:
        return methods.queue_declare(number, name, durable=False, exclusive=True), spec.Queue.DeclareOk

    with pytest.raises(ChannelRefused):
        channel.calls(
            [
                declaring("before"),
                (methods.queue_declare_passive(number, "no"), spec.Queue.DeclareOk),
                declaring("behind"),
            ]
        )

    assert inspect(other, "before").queue == "before"
    with pytest.raises(ChannelRefused):
        inspect(other, "behind")


@pytest.mark.parametrize(
    ("arguments", "code"), [({"durable": True}, 405), ({"durable": False, "exclusive": True, "auto_delete": True}, 406)]
)
def test_a_conflicting_queue_declaration_is_refused_with_its_reply_code(
    link: SharedAmqpConnection, address: AmqpAddress, arguments: dict[str, Any], code: int
) -> None:
    declare(link.open_channel(ignore_event), "q")
    other = SharedAmqpConnection(address, "another") if code == 405 else link
    try:
        channel = other.open_channel(ignore_event)
        with pytest.raises(ChannelRefused) as refused:
            channel.call(methods.queue_declare(channel.number, "q", **arguments), spec.Queue.DeclareOk)
    finally:
        if other is not link:
            other.close()

    assert refused.value.code == code


@pytest.mark.never_rerun
def test_a_lost_connection_fails_every_waiting_call_and_ends_each_channel_once(
    proxied: SharedAmqpConnection, proxy: FaultyProxy
) -> None:
    events: list[ChannelEvent] = []
    channels = [proxied.open_channel(events.append) for _ in range(3)]
    proxy.stall()
    failed: list[BaseException] = []

    def work(channel: AmqpChannel) -> None:
        try:
            declare(channel, "q")
        except BaseException as exc:
            failed.append(exc)

    threads = [threading.Thread(target=work, args=(channel,)) for channel in channels]
    for thread in threads:
        thread.start()
    while len([channel for channel in channels if channel.awaited]) < len(channels):
        time.sleep(0.01)
    # Writes hold a lock, so the other threads have written when this one returns.
    channels[0].send(b"")
    proxy.reset()
    for thread in threads:
        thread.join(30.0)

    assert [type(error) for error in failed] == [StoreUnavailable] * 3
    assert all(isinstance(error, StoreUnavailable) and error.maybe_done for error in failed)
    assert sorted(event.channel for event in events) == sorted(channel.number for channel in channels)
    assert {type(event) for event in events} == {ChannelEnded}
    proxy.heal()
    assert proxied.open_channel(ignore_event).epoch == 2


def test_a_connection_closed_by_an_administrator_raises_with_the_given_reason(
    link: SharedAmqpConnection, rabbit_vhost: Vhost
) -> None:
    events: list[ChannelEvent] = []
    link.open_channel(events.append)
    eventually(lambda: rabbit_vhost.close_connections("maintenance today"), within_s=15.0)

    with pytest.raises(StoreUnavailable, match="maintenance today"):
        link.poll_events(30.0)

    assert [type(event) for event in events] == [ChannelEnded]
    assert link.open_channel(ignore_event).epoch == 2


def test_a_command_to_a_silent_server_times_out_and_closes_the_connection(
    rabbit_vhost: Vhost, proxy: FaultyProxy
) -> None:
    options = {**PATIENT, "timeout_s": 2.0 * SCALE}
    link = SharedAmqpConnection(AmqpAddress.parse(rabbit_vhost.url(port=proxy.port), options), "test of links")
    channel = link.open_channel(ignore_event)
    proxy.stall()

    with pytest.raises(StoreUnavailable, match="did not answer within") as failed:
        declare(channel, "q")

    assert failed.value.maybe_done
    assert not link.is_open
    proxy.heal()
    assert declare(link.open_channel(ignore_event), "r").queue == "r"
    link.close()


def test_a_reply_that_arrived_while_the_caller_was_suspended_is_not_a_timeout(
    rabbit_vhost: Vhost, proxy: FaultyProxy
) -> None:
    """A stalled client must not treat the server as dead, which would requeue all its deliveries."""
    options = {**PATIENT, "timeout_s": 1.0 * SCALE}
    link = SharedAmqpConnection(AmqpAddress.parse(rabbit_vhost.url(port=proxy.port), options), "test of links")
    channel = link.open_channel(ignore_event)
    proxy.delay(0.1)
    before = signal.signal(signal.SIGALRM, lambda *_: time.sleep(1.5 * SCALE))
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.05)
        assert declare(channel, "q").queue == "q"
    finally:
        signal.signal(signal.SIGALRM, before)
        proxy.delay(0.0)
    assert link.epoch == 1
    link.close()


def test_a_command_on_a_closed_channel_raises_the_error_that_closed_it(
    proxied: SharedAmqpConnection, proxy: FaultyProxy
) -> None:
    channel = proxied.open_channel(ignore_event)
    proxy.reset()
    with pytest.raises(StoreUnavailable):
        proxied.poll_events(30.0)

    with pytest.raises(StoreUnavailable) as failed:
        channel.send(methods.basic_qos(channel.number, 1))

    assert not channel.is_open
    assert str(failed.value) == str(channel.error)


def test_missed_heartbeats_close_the_connection(rabbit_vhost: Vhost, proxy: FaultyProxy) -> None:
    link = SharedAmqpConnection(
        AmqpAddress.parse(rabbit_vhost.url(port=proxy.port), {"heartbeat": HEARTBEAT_S}), "test of beats"
    )
    events: list[ChannelEvent] = []
    link.open_channel(events.append)
    assert link.heartbeat_tick()
    proxy.stall("to_client")

    eventually(lambda: not link.heartbeat_tick(), within_s=20.0)

    assert [type(event) for event in events] == [ChannelEnded]
    assert "sent nothing" in str(events[0])
    link.close()


def test_heartbeats_keep_an_idle_connection_alive(rabbit_vhost: Vhost) -> None:
    link = SharedAmqpConnection(
        AmqpAddress.parse(rabbit_vhost.url(), {**PATIENT, "heartbeat": HEARTBEAT_S}), "test of beats"
    )
    link.open()
    until = time.monotonic() + 3.5 * HEARTBEAT_S
    while time.monotonic() < until:
        assert link.heartbeat_tick()
        time.sleep(0.1)

    assert declare(link.open_channel(ignore_event), "q").queue == "q"
    assert link.epoch == 1
    link.close()


def test_an_idle_connection_stays_open_without_explicit_heartbeat_ticks(rabbit_vhost: Vhost) -> None:
    link = SharedAmqpConnection(
        AmqpAddress.parse(rabbit_vhost.url(), {**PATIENT, "heartbeat": HEARTBEAT_S}), "test of beats"
    )
    channel = link.open_channel(ignore_event)
    time.sleep(3.5 * HEARTBEAT_S)

    assert declare(channel, "q").queue == "q"
    assert link.epoch == 1
    link.close()


def test_a_silent_server_is_detected_without_explicit_heartbeat_ticks(rabbit_vhost: Vhost, proxy: FaultyProxy) -> None:
    link = SharedAmqpConnection(AmqpAddress.parse(rabbit_vhost.url(port=proxy.port), {"heartbeat": 1}), "test of beats")
    events: list[ChannelEvent] = []
    link.open_channel(events.append)
    proxy.stall()

    eventually(lambda: not link.is_open, within_s=20.0)

    # The heartbeat thread notifies the channels after it has closed the connection.
    eventually(lambda: events, within_s=20.0)
    assert [type(event) for event in events] == [ChannelEnded]


def test_the_heartbeat_thread_ends_when_the_last_connection_closes(rabbit_vhost: Vhost) -> None:
    def threads() -> list[str]:
        return [thread.name for thread in threading.enumerate() if thread.name == "celeriac-heartbeats"]

    link = SharedAmqpConnection(AmqpAddress.parse(rabbit_vhost.url(), {"heartbeat": 1}), "test of beats")
    link.open()
    # An earlier heartbeat thread may still be exiting.
    eventually(lambda: len(threads()) == 1)

    link.close()

    eventually(lambda: not threads())
    link.open()
    assert len(threads()) == 1
    link.close()


def test_a_connection_with_heartbeats_disabled_stays_open_while_idle(address: AmqpAddress, rabbit_vhost: Vhost) -> None:
    link = SharedAmqpConnection(AmqpAddress.parse(rabbit_vhost.url(), {"heartbeat": 1}), "test of beats", heartbeat_s=0)
    link.open()
    time.sleep(3.5)

    assert declare(link.open_channel(ignore_event), "q").queue == "q"
    assert link.epoch == 1
    link.close()


# ---------------------------------------------------------------- forks, signals, time limits


def test_a_forked_child_leaves_the_connection_to_its_parent_and_opens_its_own(link: SharedAmqpConnection) -> None:
    channel = link.open_channel(ignore_event)
    declare(channel, "q")
    fd = link.fileno()

    def work() -> object:
        seen = (link.is_open, channel.is_open)
        own = link.open_channel(ignore_event)
        own.call(methods.queue_declare(own.number, "of-child", durable=False, auto_delete=True), spec.Queue.DeclareOk)
        child_fd = link.fileno()
        link.close()
        return (*seen, own.epoch, child_fd >= 0)

    assert in_child(work) == "(False, False, 2, True)"
    assert inspect(channel, "q").queue == "q"
    assert (link.epoch, link.fileno()) == (1, fd)


def test_a_fork_in_the_middle_of_a_wait_does_not_hold_up_the_child(link: SharedAmqpConnection) -> None:
    link.open()
    waiter = threading.Thread(target=link.poll_events, args=(3.0,))
    waiter.start()

    child_epoch = in_child(lambda: link.open_channel(ignore_event).epoch)
    waiter.join(30.0)

    assert child_epoch == "2"
    assert declare(link.open_channel(ignore_event), "q").queue == "q"


def test_a_signal_handler_that_reenters_a_wait_on_the_connection_gets_an_error(link: SharedAmqpConnection) -> None:
    channel, other = link.open_channel(ignore_event), link.open_channel(ignore_event)
    caught: list[BaseException] = []
    me, is_over = threading.get_ident(), threading.Event()

    def handler(*_: object) -> None:
        try:
            inspect(other, "q")
        except StoreUnavailable as exc:
            caught.append(exc)

    def interrupt() -> None:
        # The signal may arrive after the wait has ended, so repeat it.
        while not caught and not is_over.wait(0.02):
            if link._reading.thread_id == me:
                os.kill(os.getpid(), signal.SIGUSR1)

    declare(channel, "q")
    before = signal.signal(signal.SIGUSR1, handler)
    thread = threading.Thread(target=interrupt)
    try:
        thread.start()
        eventually(lambda: link.poll_events(0.5) or caught)
    finally:
        is_over.set()
        thread.join(30.0)
        signal.signal(signal.SIGUSR1, before)

    assert {("signal handler" in str(error)) for error in caught} == {True}
    assert inspect(channel, "q").queue == "q"


def test_an_interrupt_is_deferred_until_the_current_command_completes(link: SharedAmqpConnection) -> None:
    class Enough(Exception):
        pass

    channel = link.open_channel(ignore_event)
    declare(channel, "q")
    guard = shields.mine
    aimed: list[bool] = []

    def aim() -> None:
        while not guard.inside:
            pass
        aimed.append(guard.interrupt(Enough(), lambda: True, lambda: None))

    thread = threading.Thread(target=aim)
    thread.start()
    with pytest.raises(Enough):
        while True:
            inspect(channel, "q")
    thread.join(30.0)

    assert aimed == [True]
    assert inspect(channel, "q").queue == "q"


# ---------------------------------------------------------------- several servers


def test_the_first_reachable_server_of_a_failover_list_is_used(rabbit_vhost: Vhost) -> None:
    url = f"{rabbit_vhost.url(port=free_port())};{rabbit_vhost.url()}"
    link = SharedAmqpConnection(AmqpAddress.parse(url, {}), "test of failover")

    assert declare(link.open_channel(ignore_event), "q").queue == "q"
    link.close()


def test_a_silent_server_leaves_time_to_connect_to_the_next_one(
    rabbit_vhost: Vhost,
) -> None:
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        deaf.listen()
        url = f"{rabbit_vhost.url(port=deaf.getsockname()[1])};{rabbit_vhost.url()}"
        link = SharedAmqpConnection(AmqpAddress.parse(url, {"connect_timeout": 4 * SCALE}), "test of failover")

        assert declare(link.open_channel(ignore_event), "q").queue == "q"
    link.close()


@pytest.mark.never_rerun
def test_after_a_loss_the_next_server_is_tried_first(rabbit_vhost: Vhost, rabbit_server: Rabbit) -> None:
    target = ("127.0.0.1", rabbit_server.port)
    with FaultyProxy(target) as one, FaultyProxy(target) as two:
        url = f"{rabbit_vhost.url(port=one.port)};{rabbit_vhost.url(port=two.port)}"
        link = SharedAmqpConnection(AmqpAddress.parse(url, {"connect_timeout": 10 * SCALE}), "test of failover")
        link.open()
        assert (one.accepted, two.accepted) == (1, 0)
        one.reset()
        with pytest.raises(StoreUnavailable):
            link.poll_events(30.0)

        link.open()

        assert (one.accepted, two.accepted) == (1, 1)
        link.close()


def test_the_error_names_the_last_server_when_none_is_reachable(rabbit_vhost: Vhost) -> None:
    ports = free_port(), free_port()
    url = ";".join(rabbit_vhost.url(port=port) for port in ports)

    with pytest.raises(StoreUnavailable, match=f"{ports[1]} cannot be reached") as failed:
        SharedAmqpConnection(AmqpAddress.parse(url, {}), "test of failover").open()

    assert failed.value.maybe_done is False


@pytest.mark.never_rerun
def test_a_message_fetched_after_basic_get_timed_out_is_not_lost(
    proxied: SharedAmqpConnection, proxy: FaultyProxy, link: SharedAmqpConnection
) -> None:
    channel, other = proxied.open_channel(ignore_event), link.open_channel(ignore_event)
    other.call(methods.queue_declare(other.number, "q", durable=False, auto_delete=True), spec.Queue.DeclareOk)
    publish(other, "q", b"task")
    eventually(lambda: inspect(other, "q").messages == 1)
    proxy.stall("to_client")
    proxied.blocked_by = "an alarm, so that silence is not taken for the end"

    with pytest.raises(StoreUnavailable, match="did not answer"):
        channel.call(methods.basic_get(channel.number, "q"), spec.Basic.GetOk, timeout_s=0.3)

    assert (proxied.is_open, channel.is_open) == (True, False)
    eventually(lambda: inspect(other, "q").messages == 1)
    with pytest.raises(StoreUnavailable, match="did not answer"):
        channel.send(b"")
    proxy.heal()

    def is_free() -> bool:
        proxied.poll_events()
        return channel.number not in proxied._channels

    eventually(is_free, what="the server has let go of the channel")
    assert proxied.open_channel(ignore_event).number == channel.number


def test_an_interrupted_write_closes_the_connection(proxied: SharedAmqpConnection, proxy: FaultyProxy) -> None:
    """Half a frame would make the rest unreadable."""

    class Enough(Exception):
        pass

    def handler(*_: object) -> None:
        raise Enough

    channel = proxied.open_channel(ignore_event)
    frames = publish_frames(channel.number, "", "q", PROPERTIES, bytes(30_000_000), 4096, False)
    proxy.stall("to_server")
    sock = proxied._sock
    assert sock is not None

    def interrupt() -> None:
        while sock.wrote_bytes < 4096:
            time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, handler)
    thread = threading.Thread(target=interrupt, daemon=True)
    try:
        with pytest.raises(Enough):
            thread.start()
            channel.send(frames)
        thread.join(30.0)
    finally:
        signal.signal(signal.SIGUSR1, before)

    assert not proxied.is_open
    with pytest.raises(StoreUnavailable, match="was interrupted"):
        channel.send(methods.basic_qos(channel.number, 1))
    proxy.heal()
    assert declare(proxied.open_channel(ignore_event), "q").queue == "q"


# ---------------------------------------------------------------- patched libraries

GREENLETS = """
import sys
from gevent import monkey
monkey.patch_all()
import gevent
from celeriac.adapters.amqp.client.url import AmqpAddress
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.client.publisher import AmqpPublisher, Outgoing
from celeriac.adapters.amqp.codec import methods
from celeriac.adapters.amqp.codec import spec
from celeriac.adapters.amqp.codec.properties import Properties, encode_properties

address = AmqpAddress.parse(sys.argv[1], {})
link, publisher = SharedAmqpConnection(address, "greenlets"), AmqpPublisher(SharedAmqpConnection(address, "greenlets", 0))
heard, ticks = [], []
channel = link.open_channel(heard.append)
channel.call(methods.queue_declare(channel.number, "q", durable=False, exclusive=False), spec.Queue.DeclareOk)
channel.call(methods.basic_consume(channel.number, "q", "c", no_ack=True), spec.Basic.ConsumeOk)

def tick():
    while True:
        ticks.append(1)
        gevent.sleep(0.005)

def send(name):
    for number in range(20):
        publisher.publish([Outgoing("", "q", encode_properties(Properties()), b"%d" % number)])

def hear():
    while len(heard) < 60:
        link.poll_events(5.0)

gevent.spawn(tick)
gevent.joinall([gevent.spawn(hear), *(gevent.spawn(send, name) for name in "abc")], timeout=60, raise_error=True)
before = len(ticks)
for _ in range(40):
    assert link.poll_events(0.5) is False
    if len(ticks) - before > 10:
        break
print(len(heard), len(ticks) - before > 10)
link.close()
publisher.close()
"""

WITHOUT_POLL = """
import select, sys
del select.poll, select.epoll
from celeriac.adapters.amqp.client.url import AmqpAddress
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
link = SharedAmqpConnection(AmqpAddress.parse(sys.argv[1], {}), "without poll")
link.open_channel(print)
print(link.poll_events(0.1))
link.close()
"""


def output(program: str, url: str) -> str:
    patient = f"{url}?timeout_s={PATIENT['timeout_s']}"
    done = subprocess.run(
        [sys.executable, "-c", program, patient], capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_greenlets_share_a_connection_and_let_each_other_run(rabbit_url: str) -> None:
    pytest.importorskip("gevent", reason="gevent is not installed")

    assert output(GREENLETS, rabbit_url) == "60 True\n"


def test_waiting_works_in_a_process_without_select_poll(rabbit_url: str) -> None:
    assert "False" in output(WITHOUT_POLL, rabbit_url)


# ---------------------------------------------------------------- spare connections


@pytest.fixture
def pair(proxied_address: AmqpAddress) -> Iterator[tuple[SharedAmqpConnection, SharedAmqpConnection]]:
    """Two connections without heartbeats. The second may take over the first one's idle socket."""
    first, second = (
        SharedAmqpConnection(proxied_address, "first", 0),
        SharedAmqpConnection(proxied_address, "second", 0),
    )
    second.spare = first
    yield first, second
    first.close()
    second.close()


def test_a_shared_connection_reuses_an_idle_socket_instead_of_opening_a_new_one(
    pair: tuple[SharedAmqpConnection, SharedAmqpConnection], proxy: FaultyProxy
) -> None:
    first, second = pair
    first.open()

    channel = second.open_channel(ignore_event)

    assert declare(channel, "q").queue == "q"
    assert (first.is_open, second.is_open, proxy.accepted) == (False, True, 1)
    other = first.open_channel(ignore_event)
    assert (first.epoch, proxy.accepted) == (2, 2)
    with pytest.raises(ChannelRefused):
        inspect(other, "q")
    assert inspect(channel, "q").queue == "q"


def test_a_connection_in_use_is_not_taken_over(
    pair: tuple[SharedAmqpConnection, SharedAmqpConnection], proxy: FaultyProxy
) -> None:
    first, second = pair
    used = first.open_channel(ignore_event)

    second.open()

    assert (used.is_open, proxy.accepted) == (True, 2)


def test_a_connection_that_waits_for_deliveries_is_not_taken_over_before_its_first_channel(
    pair: tuple[SharedAmqpConnection, SharedAmqpConnection],
) -> None:
    first, second = pair
    first.start_receiving()
    first.open()

    second.open()

    assert not first.poll_events(0.01)
    assert (first.is_open, first.epoch) == (True, 1)


def test_a_channel_opens_although_the_socket_is_taken_over_just_before(
    pair: tuple[SharedAmqpConnection, SharedAmqpConnection], monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = pair
    open_first = first.open

    def open_both(timeout_s: float | None) -> None:
        """Do what another thread may do at this point."""
        open_first(timeout_s)
        second.open()

    monkeypatch.setattr(first, "open", open_both)

    channel = first.open_channel(ignore_event)

    assert declare(channel, "q").queue == "q"
    assert (first.epoch, second.epoch) == (2, 1)


@pytest.mark.never_rerun
def test_a_lost_connection_is_not_taken_over(
    pair: tuple[SharedAmqpConnection, SharedAmqpConnection], proxy: FaultyProxy
) -> None:
    first, second = pair
    first.open()
    proxy.reset()
    assert is_readable(first.fileno(), 10.0)

    assert declare(second.open_channel(ignore_event), "q").queue == "q"

    assert (first.is_open, second.epoch) == (False, 1)


def test_opening_a_channel_reconnects_after_an_undetected_disconnect(
    proxied: SharedAmqpConnection, proxy: FaultyProxy
) -> None:
    proxied.open()
    proxy.reset()
    assert is_readable(proxied.fileno(), 10.0)

    assert declare(proxied.open_channel(ignore_event), "q").queue == "q"
    assert proxied.epoch == 2


def test_a_reply_that_overtakes_another_reaches_its_caller(link: SharedAmqpConnection):
    """A busy RabbitMQ 4.2 sends qos-ok before the consume-ok of an earlier request."""
    channel = link.open_channel(ignore_event)
    queue = declare(channel, "overtaken").queue
    started = PendingReply(spec.Basic.ConsumeOk)
    channel.send(methods.HEARTBEAT_FRAME, answers=[started])

    channel.sync()

    assert not started.done
    channel.send(methods.basic_consume(channel.number, queue, "late"))
    link.wait_for_reply(started, time.monotonic() + 10 * SCALE, 10 * SCALE)
    assert not channel.awaited


def test_a_reply_that_nobody_awaits_is_logged(link: SharedAmqpConnection, caplog: pytest.LogCaptureFixture):
    channel = link.open_channel(ignore_event)
    channel.send(methods.basic_qos(channel.number, 1))
    declare(channel, "afterwards")
    assert f"method 60.11 on channel {channel.number}, which answers no request" in caplog.text
