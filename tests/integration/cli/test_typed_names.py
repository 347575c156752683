"""A name that is pasted into a command with a space at its end means what it looks like."""

from __future__ import annotations

from contextlib import closing

import pytest

from celeriac import Celeriac
from celeriac.cli import main
from celeriac.cli.failure import EXIT_USAGE

pytestmark = pytest.mark.slow


@pytest.fixture
def url(tmp_path):
    return f"sqlite:///{tmp_path}/store.sqlite3"


def test_no_second_queue_or_task_of_the_same_look_is_made(url):
    with closing(Celeriac(broker=url, set_as_current=False)) as app:
        app.send_task("mail", queue="celery")
        assert main(["-b", url, "call", " mail", "--queue", "slow "]) == 0
        assert main(["-b", url, "queues", "move", "celery", "--task", "mail", "--to", " slow", "--yes"]) == 0
        assert main(["-b", url, "queues", "pause", " slow"]) == 0

        assert [depth.queue for depth in app.operations.queues.list() if depth.paused] == ["slow"]
        assert [task.message.name for task in app.operations.queues.peek("slow")] == ["mail", "mail"]


def test_a_name_of_only_spaces_is_refused(url, capsys):
    assert main(["-b", url, "call", "mail", "--queue", " "]) == EXIT_USAGE
    assert "only spaces" in capsys.readouterr().err
