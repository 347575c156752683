"""Results reach a waiter both by datagram and from the database."""

from __future__ import annotations

import uuid
from contextlib import closing

import pytest

from celeriac._core.model.message import Record
from celeriac.adapters.sqlite.listener import DatagramSender, SqliteResultListener, SqliteWatch
from support.waiting import WAIT_S


@pytest.mark.parametrize("old_state", ["STARTED", "PROGRESS", "RETRY", "FAILURE"])
def test_an_unread_datagram_does_not_follow_a_newer_state(monkeypatch, tmp_path, old_state):
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    address = str(uuid.uuid4())
    old = Record("task", old_state, b"1", reply_to=address)
    new = Record("task", "PROGRESS", b"2", reply_to=address)
    final = Record("task", "SUCCESS", b"3", reply_to=address)
    stored = {"task": new}
    with (
        closing(SqliteResultListener(".", lambda ids: [stored[task_id] for task_id in ids])) as listener,
        closing(SqliteWatch(listener)) as watch,
        closing(DatagramSender(".")) as sender,
    ):
        listener.bind(address)
        sender.send([old], own="", all_stored=True)
        watch.add(["task"])
        assert watch.wait(WAIT_S) == [new]

        stored["task"] = final
        sender.send([final], own="", all_stored=True)
        assert watch.wait(WAIT_S) == [final]
