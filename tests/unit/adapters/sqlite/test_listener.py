"""A waiter learns of a result by datagram or by polling, and always reads it from the database."""

from __future__ import annotations

import time
import uuid
from contextlib import closing
from functools import partial

import pytest

from celeriac._core.model.message import Record
from celeriac.adapters.base.listener import MailboxWatch, ResultMailbox
from celeriac.adapters.sqlite.listener import ResultDatagrams, SqliteResultListener
from support.waiting import WAIT_S

ADDRESS = str(uuid.uuid4())


@pytest.fixture
def stored():
    return {}


@pytest.fixture
def mailbox(monkeypatch, tmp_path, stored):
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    listener = partial(SqliteResultListener, ResultDatagrams(".", ADDRESS), lambda ids: list(map(stored.get, ids)))
    with closing(ResultMailbox(listener)) as made:
        made.open()
        yield made


@pytest.mark.parametrize("old_state", ["STARTED", "PROGRESS", "RETRY", "FAILURE"])
def test_an_unread_datagram_does_not_follow_a_newer_state(mailbox, stored, old_state):
    new = Record("task", "PROGRESS", b"2", reply_to=ADDRESS)
    final = Record("task", "SUCCESS", b"3", reply_to=ADDRESS)
    with closing(MailboxWatch(mailbox)) as watch, closing(ResultDatagrams(".", "")) as sender:
        watch.add(["task"])
        sender.send([Record("task", old_state, b"1", reply_to=ADDRESS)])
        stored["task"] = new
        assert watch.wait(WAIT_S) == [new]

        stored["task"] = final
        sender.send([final])
        assert watch.wait(WAIT_S) == [final]


def test_a_series_of_new_waits_does_not_postpone_the_poll_for_an_older_one(mailbox, stored):
    with closing(MailboxWatch(mailbox)) as watch:
        watch.add(["old"])
        stored["old"] = Record("old", "SUCCESS", b"1")  # without a datagram

        deadline = time.monotonic() + WAIT_S
        while not (found := watch.wait(0.005)) and time.monotonic() < deadline:
            watch.add([str(uuid.uuid4())])
    assert found == [stored["old"]]
