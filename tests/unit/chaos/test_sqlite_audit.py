"""The book of a SQLite store: it tells of every claim and of every record that was committed, kept or not."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from celeriac._core.model.message import Ack, Message, Record, Requeue, Settlement
from celeriac.adapters.sqlite.broker import SqliteBroker
from celeriac_conformance.chaos.audit.sqlite import SqliteAuditLog

_MARK = "proof-1-"


def _message(task_id: str) -> Message:
    return Message(task_id, "t", "q", b"{}", b"[]", "application/json", "utf-8")


def _success(task_id: str, payload: bytes) -> Record:
    return Record(task_id, "SUCCESS", payload, 60.0, "")


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[SqliteBroker]:
    broker = SqliteBroker(f"sqlite:///{tmp_path}/book.db", {})
    broker.open()
    yield broker
    broker.close()


@pytest.fixture
def audit_log(broker: SqliteBroker, tmp_path: Path) -> Iterator[SqliteAuditLog]:
    audit_log = SqliteAuditLog(f"{tmp_path}/book.db", _MARK, len(_MARK) + 1)
    audit_log.open()
    yield audit_log
    audit_log.close()


def _take(broker: SqliteBroker, count: int = 1):
    deliveries = broker.take(("q",), count, 2.0)
    assert len(deliveries) == count
    return deliveries


def test_claims_and_their_ends_are_logged_in_order(broker: SqliteBroker, audit_log: SqliteAuditLog):
    broker.publish([_message(f"{_MARK}a"), _message("another")])
    assert audit_log.waiting() == 1
    first, other = _take(broker, 2)
    broker.settle([Settlement(first.receipt, Requeue())])
    (again,) = _take(broker)
    broker.settle([Settlement(again.receipt, Ack()), Settlement(other.receipt, Ack())])
    entries = audit_log.claims()
    assert {entry.id for entry in entries} == {f"{_MARK}a"}
    assert [entry.node is not None for entry in entries] == [True, False, True, False]
    assert [entry.at for entry in entries] == sorted(entry.at for entry in entries)
    assert audit_log.waiting() == 0


def test_a_second_success_is_logged_although_the_store_drops_it(broker: SqliteBroker, audit_log: SqliteAuditLog):
    task_id = f"{_MARK}a"
    broker.publish([_message(task_id), _message(task_id)])
    for number, delivery in enumerate(_take(broker, 2)):
        broker.settle([Settlement(delivery.receipt, Ack(), records=(_success(task_id, b"%d" % number),))])
    assert [(entry.id, entry.state, entry.payload) for entry in audit_log.records()] == [
        (task_id, "SUCCESS", b"0"),
        (task_id, "SUCCESS", b"1"),
    ]
    assert audit_log.completed() == 2


def test_records_of_a_stale_settlement_are_not_logged(broker: SqliteBroker, audit_log: SqliteAuditLog):
    task_id = f"{_MARK}a"
    broker.publish([_message(task_id)])
    (late,) = _take(broker)
    broker.settle([Settlement(late.receipt, Requeue())])
    (current,) = _take(broker)
    settled = broker.settle([Settlement(late.receipt, Ack(), records=(_success(task_id, b"late"),))])
    assert settled.stale
    broker.settle([Settlement(current.receipt, Ack(), records=(_success(task_id, b"good"),))])
    assert [entry.payload for entry in audit_log.records()] == [b"good"]


def test_tasks_without_the_mark_are_not_logged(broker: SqliteBroker, audit_log: SqliteAuditLog):
    broker.publish([_message("another")])
    (delivery,) = _take(broker)
    broker.settle([Settlement(delivery.receipt, Ack(), records=(_success("another", b"1"),))])
    assert (audit_log.claims(), audit_log.records()) == ([], [])


def test_erase_removes_only_the_marked_messages(broker: SqliteBroker, audit_log: SqliteAuditLog):
    broker.publish([_message(f"{_MARK}a"), _message(f"{_MARK}b"), _message("c")])
    _take(broker, 1)
    audit_log.erase("other")
    assert [one.message.id for one in broker.admin.peek("q", 10)] == ["c"]
    broker.publish([_message(f"{_MARK}a")])
    assert len(broker.admin.peek("q", 10)) == 2


def test_a_new_audit_log_replaces_one_left_by_an_earlier_run(
    broker: SqliteBroker, audit_log: SqliteAuditLog, tmp_path: Path
):
    newer = SqliteAuditLog(f"{tmp_path}/book.db", "proof-2-", 9)
    newer.open()
    broker.publish([_message(f"{_MARK}a"), _message("proof-2-a")])
    assert newer.waiting() == 1
    newer.close()


def test_an_intact_file_reports_no_damage(audit_log: SqliteAuditLog):
    assert audit_log.damage() == ""


def test_a_mark_with_unsafe_characters_is_refused(tmp_path: Path):
    for mark in ("", "a'b-c", "A-B-C", "x*y-z"):
        with pytest.raises(ValueError, match="mark="):
            SqliteAuditLog(f"{tmp_path}/book.db", mark, 10)
