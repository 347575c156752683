"""Broker contract tests: blocking takes, wakeups, and other calls during a blocking take."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

import time
from collections.abc import Callable

import pytest

from celeriac._core.model.errors import OperationalError
from celeriac._core.model.message import Bury, Delivery, Requeue, Settlement
from celeriac._core.model.ports import Wakeups
from celeriac._core.system.sockets import wait_readable
from celeriac_conformance.base import prompt_s
from celeriac_conformance.broker.base import LONG_WAIT_S, NEVER_S, BrokerTestBase, ids_of
from celeriac_conformance.clients import BackgroundCall, scale, wait_until

_SHORT_WAIT_S = 0.25


class BrokerWaitTests(BrokerTestBase):
    """Tests that a blocked take wakes whenever a message becomes deliverable, and blocks no other call."""

    def test_a_take_that_looks_once_returns_at_once(self) -> None:
        began = time.monotonic()
        assert not self.broker.take(["q"], 100, 0.0)
        assert time.monotonic() - began < prompt_s()

    def test_a_take_on_an_empty_queue_returns_empty_after_its_wait(self) -> None:
        began = time.monotonic()
        assert not self.broker.take(["q"], 100, _SHORT_WAIT_S)
        took_s = time.monotonic() - began
        assert took_s >= _SHORT_WAIT_S * 0.8, f"it gave up after {took_s:.3f} s of {_SHORT_WAIT_S}"
        assert took_s < _SHORT_WAIT_S + prompt_s()

    def test_a_take_returns_one_message_without_waiting_for_its_limit(self) -> None:
        self.publish("a")
        began = time.monotonic()
        assert ids_of(self.broker.take(["q"], 10, LONG_WAIT_S)) == ["a"]
        assert time.monotonic() - began < prompt_s()

    def test_a_waiting_consumer_is_woken_by_a_publish(self) -> None:
        call = self.blocked_take()
        self.publish("a")
        self.assert_woken(call, "a")

    def test_a_waiting_consumer_is_woken_by_a_publish_to_any_of_its_queues(self) -> None:
        for queue in ("one", "two", "three"):
            call = BackgroundCall(lambda: self.broker.take(["one", "two", "three"], 1, LONG_WAIT_S * scale()))
            call.allow_to_block()
            self.publish(queue, queue=queue)
            self.assert_woken(call, queue)

    def test_a_waiting_consumer_is_woken_by_another_object_of_the_same_store(self) -> None:
        other = self.open_broker()
        call = self.blocked_take()
        other.publish([self.message("a")])
        self.assert_woken(call, "a")

    def test_a_waiting_consumer_is_woken_by_a_requeue(self) -> None:
        self.publish("a")
        receipt = self.take_one().receipt
        call = self.blocked_take()
        self.settle(receipt, Requeue())
        self.assert_woken(call, "a")

    def test_a_waiting_consumer_is_woken_by_a_follow_up(self) -> None:
        self.needs(self.facts.atomic_commit, "does not commit follow-ups with a settlement")
        self.publish("a")
        receipt = self.take_one().receipt
        call = self.blocked_take("next")
        self.settle(receipt, follow_ups=(self.message("b", "next"),))
        self.assert_woken(call, "b")

    def test_a_waiting_consumer_gets_a_delayed_message_when_it_is_due(self) -> None:
        self.needs(self.facts.delays, "does not support delayed messages")
        call = self.blocked_take()
        due_at = time.time() + 0.2
        self.publish("later", eta_at=time.time() + NEVER_S)
        self.publish("sooner", eta_at=due_at)
        assert ids_of(call.result(0.2 + prompt_s())) == ["sooner"]
        assert time.time() >= due_at

    def test_a_waiting_consumer_is_woken_when_its_queue_is_resumed(self) -> None:
        admin = self.admin
        self.needs(self.facts.pauses, "cannot pause queues")
        admin.pause("q", True)
        self.publish("a")
        call = self.blocked_take()
        assert call.running, "a take returned from a paused queue"
        admin.pause("q", False)
        self.assert_woken(call, "a")

    def test_a_waiting_consumer_is_woken_by_a_revival(self) -> None:
        admin = self.admin
        self.publish("a")
        self.settle(self.take_one().receipt, Bury("why"))
        call = self.blocked_take()
        admin.revive(["a"])
        self.assert_woken(call, "a")

    def test_each_of_several_waiting_consumers_is_woken_when_there_is_enough_for_all(self) -> None:
        calls = [self.blocked_take() for _ in range(4)]
        self.publish("a", "b", "c", "d")
        got = [one for call in calls for one in ids_of(call.result(prompt_s()))]
        assert sorted(got) == ["a", "b", "c", "d"]

    def test_a_consumer_of_one_queue_does_not_keep_consumers_of_another_asleep(self) -> None:
        calls = {queue: self.blocked_take(queue) for queue in ("one", "two")}
        for queue in ("two", "one"):
            self.publish(queue, queue=queue)
            self.assert_woken(calls[queue], queue)

    def test_a_waiting_worker_gets_each_message_that_another_object_makes_ready(self) -> None:
        self.needs(self.broker.wakeups is not None, "has no wakeups, so a worker waits in a blocking take")
        worker = self.open_broker()
        self.publish("requeued", "revived")
        receipts = {delivery.message.id: delivery.receipt for delivery in self.take_all(2)}
        self.stop_consuming()
        causes: dict[str, Callable[[], object]] = {
            "published": lambda: self.publish("published"),
            "requeued": lambda: self.settle(receipts["requeued"], Requeue()),
            "delayed": lambda: self.publish("delayed", eta_at=time.time() + 0.1),
        }
        if self.broker.admin is not None:
            self.settle(receipts["revived"], Bury("why"))
            causes["revived"] = lambda: self.admin.revive(["revived"])
        for name, make_ready in causes.items():
            call = self.waiting_worker(worker)
            make_ready()
            self.assert_woken(call, name)

    # ---------------------------------------------------------------- other calls during a blocked take

    def test_settle_is_prompt_while_another_thread_is_blocked_in_take(self) -> None:
        self.publish("a")
        receipt = self.take_one().receipt
        self._is_prompt_during_a_take(lambda: self.settle(receipt, Requeue(after_s=NEVER_S)))

    def test_extend_is_prompt_while_another_thread_is_blocked_in_take(self) -> None:
        self.publish("a")
        receipt = self.take_one().receipt
        self._is_prompt_during_a_take(lambda: self.broker.extend([receipt], 30.0))

    def test_publish_is_prompt_while_another_thread_is_blocked_in_take(self) -> None:
        self._is_prompt_during_a_take(lambda: self.publish("a", queue="elsewhere"))

    def test_take_is_prompt_while_another_thread_is_blocked_in_take(self) -> None:
        self.publish("a", queue="elsewhere")
        self._is_prompt_during_a_take(lambda: self.broker.take(["elsewhere"], 100, 0.0))

    def test_closing_ends_a_take_that_waits(self) -> None:
        call = self.blocked_take()
        self.broker.close()
        try:
            assert not call.result(prompt_s())
        except OperationalError as exc:
            assert str(exc), "the error has no message"  # noqa: PT017 - returning empty is also allowed

    def _is_prompt_during_a_take(self, operation: Callable[[], object]) -> None:
        call = self.blocked_take("empty")
        BackgroundCall(operation).result(prompt_s())
        assert call.running, "the blocked take returned although nothing was published"
        self.publish("end", queue="empty")
        self.assert_woken(call, "end")

    # ---------------------------------------------------------------- wakeup descriptors

    def test_a_listener_is_woken_by_a_publish_and_is_quiet_after_draining(self) -> None:
        wakeups = self._wakeups()
        wakeup_fd = wakeups.listen(["q"])
        self.needs(wakeup_fd is not None, "has no wakeup descriptor")
        assert wakeup_fd is not None
        assert not _readable(wakeup_fd, 0.0)
        self.publish("a")
        assert _readable(wakeup_fd, prompt_s())
        assert wakeups.drain_wakeups(), "drain_wakeups() missed the publish"
        self._take_listening()
        assert not wakeups.drain_wakeups(), "nothing was published since"
        assert not _readable(wakeup_fd, 0.0), "the wakeup descriptor is still readable after drain_wakeups()"

    def test_a_listener_is_woken_by_others_of_the_same_store(self) -> None:
        wakeups = self._wakeups()
        other = self.open_broker()
        wakeup_fd = wakeups.listen(["q"])
        self.needs(wakeup_fd is not None, "has no wakeup descriptor")
        assert wakeup_fd is not None
        other.publish([self.message("a")])
        assert _readable(wakeup_fd, prompt_s())

    def test_a_listener_is_woken_by_a_requeue_a_delayed_publish_and_a_resumed_queue(self) -> None:
        wakeups = self._wakeups()
        admin = self.admin
        wakeup_fd = wakeups.listen(["q"])
        self.needs(wakeup_fd is not None, "has no wakeup descriptor")
        assert wakeup_fd is not None
        self.publish("a")
        receipt = self._take_listening().receipt

        def resume() -> None:
            if not self.facts.pauses:
                wakeups.wake_listener("q")
                return
            admin.pause("q", True)
            wakeups.drain_wakeups()
            admin.pause("q", False)

        actions: tuple[tuple[str, Callable[[], object]], ...] = (
            ("a release", lambda: self.broker.settle([Settlement(receipt, Requeue())])),
            ("a delayed publish", lambda: self.publish("b", eta_at=time.time() + NEVER_S)),
            ("a pause that ends", resume),
            ("wake_listener", lambda: wakeups.wake_listener("q")),
        )
        for name, action in actions:
            wakeups.drain_wakeups()
            action()
            assert _readable(wakeup_fd, prompt_s()), f"{name} did not make the wakeup descriptor readable"

    def test_has_changed_sees_each_change_by_others_once(self) -> None:
        wakeups = self._wakeups()
        wakeups.has_changed()
        assert not wakeups.has_changed(), "has_changed() is true although nothing changed"
        self.needs(self.facts.shared, "no other process can change it")
        client = self.client().ready()
        client.call("publish", [self.message("a")])
        wait_until(wakeups.has_changed, prompt_s(), "the change of another process is seen")

    def test_next_due_at_is_that_of_the_next_delayed_message(self) -> None:
        wakeups = self._wakeups()
        assert wakeups.next_due_at(["q"]) is None
        soon = time.time() + NEVER_S
        later = time.time() + 2 * NEVER_S
        self.publish("later", eta_at=later)
        self.publish("soon", eta_at=soon)
        self.publish("sooner-elsewhere", queue="other", eta_at=soon - 5)
        due_at = wakeups.next_due_at(["q"])
        assert due_at is not None
        assert abs(due_at - soon) < 0.01

    def _take_listening(self) -> Delivery:
        """Take one delivery in a test that listens by itself, which `take_one` would end."""
        return wait_until(lambda: self.broker.take(["q"], 1, 0.0), prompt_s(), "a message is delivered")[0]

    def _wakeups(self) -> Wakeups:
        if self.broker.wakeups is None:
            pytest.skip(f"{self.facts.name} has no wakeups")
        return self.broker.wakeups


def _readable(descriptor: int, bound_s: float) -> bool:
    return bool(wait_readable([descriptor], bound_s))
