"""The times of ``celeriac call``, as they arrive in the message."""

from __future__ import annotations

import time
from datetime import datetime, timezone

import pytest

from celeriac import Celeriac
from celeriac.cli import main
from celeriac.signals import before_task_publish

pytestmark = pytest.mark.posix("needs time.tzset")

NINE_UTC = datetime(2040, 1, 31, 9, tzinfo=timezone.utc)


@pytest.fixture
def app(monkeypatch):
    """An app in a process whose local time is UTC+9."""
    monkeypatch.setenv("TZ", "JST-9")
    time.tzset()
    with Celeriac("times", broker="memory://times-of-call", set_as_current=False) as made:
        yield made
        made.control.purge()
    monkeypatch.undo()
    time.tzset()


@pytest.fixture
def sent():
    """The headers of the messages that are published."""
    headers_seen = []

    def note(headers, **_):
        headers_seen.append(headers)

    before_task_publish.connect(note)
    yield headers_seen
    before_task_publish.disconnect(note)


@pytest.mark.parametrize("name", ["eta", "expires"])
@pytest.mark.parametrize(
    ("program", "text"),
    [
        ("celery", "2040-01-31T09:00"),
        ("celery", "2040-01-31T11:00+02:00"),
        ("celeriac", "2040-01-31T09:00Z"),
        ("celeriac", "2040-01-31T11:00+02:00"),
    ],
)
def test_a_time_does_not_depend_on_the_zone_of_the_shell(app, sent, name, program, text):
    assert main(["call", "job", f"--{name}", text], prog_name=program, app=app) == 0
    assert [datetime.fromisoformat(headers[name]) for headers in sent] == [NINE_UTC]


@pytest.mark.parametrize("option", ["--eta", "--expires"])
@pytest.mark.parametrize("text", ["2040-01-31T00:00", "2040-01-31"])
def test_celeriac_refuses_a_time_without_a_zone_and_shows_it_with_one(app, sent, capsys, option, text):
    assert main(["call", "job", option, text], app=app) == 2
    assert "has no time zone. Write 2040-01-31T00:00:00Z for UTC" in capsys.readouterr().err
    assert sent == []


@pytest.mark.parametrize(("option", "header"), [("--countdown", "eta"), ("--expires", "expires")])
@pytest.mark.parametrize(("text", "seconds"), [("5m", 300), ("1h 30m", 5400), ("90.5", 90.5)])
def test_a_time_from_now_is_a_duration_or_seconds(app, sent, option, header, text, seconds):
    before = time.time()
    assert main(["call", "job", option, text], app=app) == 0

    (headers,) = sent
    assert before - 0.01 <= datetime.fromisoformat(headers[header]).timestamp() - seconds <= time.time()


def test_a_negative_countdown_is_accepted_as_in_a_call(app, sent):
    assert main(["call", "job", "--countdown=-5"], app=app) == 0
    assert len(sent) == 1


@pytest.mark.parametrize("option", ["--countdown", "--expires"])
@pytest.mark.parametrize("text", ["soon", "5x", "nan", "1e999"])
def test_what_is_no_duration_is_refused_with_an_example(app, sent, capsys, option, text):
    assert main(["call", "job", option, text], app=app) == 2
    assert "5m" in capsys.readouterr().err
    assert sent == []
