"""Broker contract tests: reading and changing waiting messages (`Broker.backlog`)."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

import json
import time
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from celeriac._core.model.errors import InvalidArgument
from celeriac._core.model.ids import new_id
from celeriac._core.model.marks.internal_tasks import ServedTask
from celeriac._core.model.message import Message, Requeue, WaitingState
from celeriac._core.model.ports import Backlog
from celeriac._core.model.ports.backlog import SEEK_RANGE, Change, ScannedMessage
from celeriac_conformance.base import prompt_s
from celeriac_conformance.broker.base import NEVER_S, BrokerTestBase, ids_of
from celeriac_conformance.clients import wait_until


def _numbered(count: int, prefix: str = "m") -> list[str]:
    return [f"{prefix}{number}" for number in range(count)]


def _odd(act: Callable[[Message], Any]) -> Change:
    """Return the change of the messages whose ids end with an odd digit."""
    return Change(lambda each: act(each.message) if int(each.message.id[-1]) % 2 else "keep")


class BrokerBacklogTests(BrokerTestBase):
    """Tests that scans miss nothing, and that changes neither lose nor repeat a message."""

    @property
    def backlog(self) -> Backlog:
        """The broker's `Backlog`. Skips the test if it has none."""
        if self.broker.backlog is None:
            pytest.skip(f"{self.facts.name} has no backlog")
        return self.broker.backlog

    def walk(
        self,
        state: WaitingState | None,
        change: Change | None = None,
        between: Callable[[], object] = lambda: None,
        queue: str = "q",
    ) -> list[str]:
        """Scan or change a whole queue in small pages, and return the ids."""
        found: list[ScannedMessage] = []
        cursor = None
        backlog = self.backlog
        while True:
            page = backlog.change(queue, state, cursor, 7, change) if change else backlog.scan(queue, state, cursor, 7)
            found += page.messages
            if (cursor := page.cursor) is None:
                return [each.message.id for each in found]
            between()

    def publish_both_states(self) -> tuple[list[str], list[str]]:
        """Publish ready and delayed messages, of which a consumer has seen some, and return their ids."""
        assert self.backlog is not None
        ready = _numbered(20)
        delayed = _numbered(20, "d")
        eta_at = time.time() + NEVER_S
        self.publish(*delayed[:10], eta_at=eta_at)
        assert not self.take()
        self.publish(*ready[:10], priority="high")
        self.publish(*delayed[10:], eta_at=eta_at)
        self.publish(*ready[10:], priority="low")
        self.publish("elsewhere", queue="other")
        return ready, delayed

    def test_a_scan_returns_each_waiting_message_once(self) -> None:
        ready, delayed = self.publish_both_states()
        assert (self.walk("ready"), self.walk("delayed")) == (ready, delayed)
        assert sorted(self.walk(None)) == sorted(ready + delayed)
        assert self.walk(None, queue="unknown") == []

    def test_a_scan_misses_nothing_while_a_consumer_takes_messages(self) -> None:
        assert self.backlog is not None
        self.publish(*_numbered(50))
        assert self.walk("ready", between=lambda: self.take(limit=2))[-40:] == _numbered(50)[-40:]

    def test_a_malformed_cursor_is_refused(self) -> None:
        with pytest.raises(InvalidArgument, match="cursor"):
            self.backlog.scan("q", None, "next", 1)

    def test_deleting_leaves_the_other_messages_in_their_order(self) -> None:
        ready, delayed = self.publish_both_states()
        assert sorted(self.walk(None, _odd(lambda _: "delete"))) == sorted(ready[1::2] + delayed[1::2])
        assert self.walk("delayed") == delayed[::2]
        assert ids_of(self.take_all(10)) == ready[::2]
        assert not self.take()

    def test_a_moved_message_keeps_its_order_and_its_due_time(self) -> None:
        ready, delayed = self.publish_both_states()
        self.walk(None, _odd(lambda message: replace(message, queue="to")))
        assert (self.walk("delayed"), self.walk("delayed", queue="to")) == (delayed[::2], delayed[1::2])
        moved = self.take_all(10, "to")
        assert (ids_of(moved), {each.message.queue for each in moved}) == (ready[1::2], {"to"})
        assert not self.take("to")

    def test_a_moved_message_keeps_its_counters(self) -> None:
        assert self.backlog is not None
        self.publish("m1")
        self.settle(self.take_one().receipt, Requeue(crashed=True))
        self.walk(None, _odd(lambda message: replace(message, queue="to")))
        moved = self.take_one("to")
        assert (moved.crashes, moved.receipt.attempt) == (1, 2)

    def test_a_delayed_message_that_is_made_ready_is_delivered_once(self) -> None:
        ready, delayed = self.publish_both_states()
        change = _odd(lambda message: replace(message, eta_at=None))._replace(makes_ready=True)
        assert self.walk("delayed", change) == delayed[1::2]
        assert sorted(ids_of(self.take_all(30))) == sorted(ready + delayed[1::2])
        assert not self.take()
        assert sorted(self.walk(None)) == sorted(delayed[::2])

    def test_a_message_that_is_claimed_during_a_change_is_left_alone(self) -> None:
        assert self.backlog is not None
        self.publish(*_numbered(5))
        taken: list[str] = []

        def move(each: ScannedMessage) -> Message:
            taken.extend(() if taken else ids_of(self.take_all(2)))
            return replace(each.message, queue="to")

        assert (self.walk(None, Change(move)), taken) == (["m2", "m3", "m4"], ["m0", "m1"])
        assert (self.walk(None), self.walk(None, queue="to")) == ([], ["m2", "m3", "m4"])

    def test_seek_and_sample_reach_the_far_parts_of_a_queue(self) -> None:
        backlog = self.backlog
        ids = []
        for _ in range(12):
            ids += [new_id() for _ in range(100)]
            self.publish(*ids[-100:])
        cursor = backlog.seek("q", "ready", ids[900])
        assert ids[900] in [each.message.id for each in backlog.scan("q", "ready", cursor, 500).messages]
        thirds = [ids.index(each.message.id) // 400 for each in backlog.sample("q", "ready", 90, 1200)]
        assert [thirds.count(third) for third in range(3)] == [30, 30, 30]

    def test_seek_finds_a_message_that_was_moved_to_one_of_many_lanes(self) -> None:
        if self.broker.lanes is None:
            pytest.skip("the broker has no lanes")
        # A message that a worker moves is stored again, after those of other lanes that were sent later.
        ids = {f"lane{number}": [new_id() for _ in range(80)] for number in range(40)}
        for lane in reversed(ids):
            self.publish(*ids[lane], lane=lane)

        for wanted in (ids["lane0"][79], ids["lane7"][0], ids["lane20"][41], ids["lane39"][63]):
            cursor = self.backlog.seek("q", "ready", wanted)
            assert cursor is not None
            assert wanted in [each.message.id for each in self.backlog.scan("q", "ready", cursor, SEEK_RANGE).messages]

    def test_delayed_messages_are_found_by_their_ids(self) -> None:
        backlog = self.backlog
        ids = _numbered(1100)
        self.publish(*ids[:600], eta_at=time.time() + NEVER_S)
        assert not self.take()  # a broker may keep those elsewhere that a consumer has seen
        self.publish(*ids[600:], eta_at=time.time() + NEVER_S)
        for wanted in (["m1099"], ["m0", "m499", "m500", "m1050"]):
            positions = backlog.seek_delayed(wanted)
            pages = [backlog.scan(queue, "delayed", cursor, SEEK_RANGE) for queue, cursor in positions]
            assert {view.message.id for page in pages for view in page.messages}.issuperset(wanted)
        assert not backlog.seek_delayed(["unknown"])

    def test_fronts_has_the_first_message_of_each_priority(self) -> None:
        self.publish_both_states()
        assert sorted(each.message.id for each in self.backlog.fronts("q")) == ["m0", "m10"]

    def test_arrivals_are_counted_only_while_an_earlier_message_waits(self) -> None:
        assert self.backlog is not None
        self.publish(*_numbered(5))
        first = self.backlog.measure("q")
        self.publish("a", "b", "c")
        self.take_all(2)
        assert (first[:2], self.backlog.measure("q", first.mark)[:2]) == ((5, None), (6, 3))
        self.take_all(4)
        assert self.backlog.measure("q", first.mark)[:2] == (2, None)

    def publish_calls(self, task: str, count: int = 1, serves: str = "", **fields: Any) -> None:
        """Publish messages whose headers name their task, as those of a sender do."""
        headers = {"task": task, **(ServedTask(serves).as_headers() if serves else {})}
        self.publish(*_numbered(count, task), task=task, headers=json.dumps(headers).encode(), **fields)

    def test_next_tasks_names_those_within_the_limit_and_claims_nothing(self) -> None:
        assert self.backlog.next_tasks(["q", "other"], 10) == set()
        self.publish_calls("first", 8)
        self.publish_calls("celery.map", serves="served")
        self.publish_calls("größe")
        self.publish_calls("beyond")
        self.publish_calls("elsewhere", queue="other", priority="low")
        self.publish_calls("unread", queue="third")
        assert self.backlog.next_tasks(["q", "other"], 10) == {"first", "celery.map", "served", "größe", "elsewhere"}
        assert {each.receipt.attempt for each in self.take_all(11)} == {1}
        assert self.backlog.next_tasks(["q"], 10) == set()

    def test_next_tasks_includes_a_delayed_task_once_it_is_due(self) -> None:
        backlog = self.backlog
        for task, after_s in (("later", NEVER_S), ("due", 0.05)):
            self.publish_calls(task)
            self.settle(self.take_all(1)[0].receipt, Requeue(after_s=after_s))
        self.publish_calls("countdown", eta_at=time.time() + NEVER_S)
        wait_until(lambda: backlog.next_tasks(["q"], 10) == {"due"}, prompt_s(), "only the due task is named")

    @pytest.mark.parametrize("limit", [12, 1000])
    def test_next_tasks_reaches_each_lane_behind_other_backlogs(self, limit: int) -> None:
        self.needs(self.facts.lanes == "ordered", "keeps no lanes")
        self.publish_calls("plain", 20)
        self.publish_calls("flood", 20, lane="a")
        self.publish_calls("head", lane="z")
        self.publish_calls("second", lane="z")
        self.publish_calls("urgent", lane="u", priority="high")
        self.publish_calls("ordered", lane="o", ordered=True)
        assert self.backlog.next_tasks(["q"], limit) == {"plain", "flood", "head", "second", "urgent", "ordered"}
