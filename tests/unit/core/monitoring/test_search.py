"""Search words and past times, as the commands and the console take them."""

from __future__ import annotations

from datetime import datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from uuid import UUID

import pytest

from celeriac import Celeriac
from celeriac._core.monitoring.search import Match, Search
from celeriac._core.rules.durations import since_at
from celeriac._core.wire.saferepr import saferepr
from celeriac.exceptions import InvalidArgument

NOW = datetime(2030, 1, 31, 9, tzinfo=timezone.utc)
ARGS = (5, "umbrella", {"tenant": "nested", "items": [1, 2]})
KWARGS = {"note": "it's a, b: (c", "at": NOW, "path": "a\\b", "key": UUID(int=1), "sum": Decimal("1.50"), "none": ""}


@pytest.fixture
def app():
    with Celeriac(broker="memory://", set_as_current=False) as app:

        @app.task(name="shop.charge", bind=True)
        def charge(self, order, tenant, extra=None, **rest): ...

        yield app


@pytest.mark.parametrize(
    ("text", "is_match"),
    [
        ("", True),
        ("keyerror UMBRELLA shop.charge", True),
        ("KeyError acme", False),
        ("'tenant': 'nested'", True),
        ('"KeyError: price"', True),
        ('"price KeyError:"', False),
        ("tenant=umbrella order=5 KeyError", True),
        ("tenant='umbrella'", True),
        ("tenant=umbrell", False),
        ("tenant=Umbrella", False),
        ("tenant=nested", False),
        ("order=umbrella", False),
        ('note="it\'s a, b: (c"', True),
        ("path=a\\b", True),
        (f"key={UUID(int=1)} sum=1.50", True),
        ('none=""', True),
        ('missing=""', False),
    ],
)
def test_all_words_must_match_and_an_argument_must_have_exactly_the_value(app, text, is_match):
    search = Search(text, app._celeriac.load_tasks)
    assert search.compare("shop.charge", saferepr(ARGS), saferepr(KWARGS), ["KeyError: price"]) is Match.of(is_match)


@pytest.mark.parametrize(
    ("task", "args", "kwargs", "answer"),
    [
        ("mail", "('hi', <Tenant.ACME: 'acme'>)", "{}", Match.YES),
        ("mail", "('hi',)", "{'tenant': <Tenant.GLOBEX: 'globex'>}", Match.NO),
        ("mail", "('hi', Tenant.ACME)", "{}", Match.UNKNOWN),
        ("mail", "('hi', '***')", "{}", Match.UNKNOWN),
        ("mail", "('hi', None)", "{}", Match.NO),
        ("mail", "('hi',)", "{}", Match.YES),
        ("mail", "('hi...", "{}", Match.UNKNOWN),
        ("mail", "('hi',)", "{...}", Match.UNKNOWN),
        ("mail", "Greeting(1)", "{}", Match.UNKNOWN),
        ("mail", "<encrypted>", "", Match.UNKNOWN),
        ("shop.charge", "(<hidden>)", "{}", Match.UNKNOWN),
        ("ping", "<encrypted>", "", Match.NO),
        ("unknown", "()", "{'tenant': 'acme'}", Match.YES),
        ("unknown", "()", "{'tenant': 'globex'}", Match.NO),
        ("unknown", "('hi',)", "{}", Match.UNKNOWN),
        ("celery.map", "()", "{'task': {'task': 'mail'}, 'it': ['a', 'b']}", Match.YES),
        ("celery.map", "()", "{'task': {'task': 'mail', 'args': ('globex',)}, 'it': ['acme']}", Match.NO),
        ("celery.map", "()", "{'task': {'task': 'mail', 'kwargs': {'tenant': 'x'}}, 'it': ['acme']}", Match.NO),
        ("celery.starmap", "()", "{'task': {'task': 'mail'}, 'it': [('a', 'acme'), ('b', 'x')]}", Match.UNKNOWN),
        ("celery.starmap", "()", "{'task': {'task': 'mail'}, 'it': [('a', 'acme'), ('b...", Match.UNKNOWN),
        ("celery.starmap", "()", "{'task': {'task': 'ping'}, 'it': [(), (...", Match.NO),
        ("celery.starmap", "<encrypted>", "", Match.UNKNOWN),
    ],
)
def test_the_answer_is_no_only_if_the_call_rules_the_value_out(app, task, args, kwargs, answer):
    app.task(name="mail", shared=False)(lambda text, tenant="acme": None)
    app.task(name="ping", shared=False)(lambda: None)

    assert Search("tenant=acme", app._celeriac.load_tasks).compare(task, args, kwargs) is answer


def test_a_search_confirms_neither_a_hidden_default_nor_a_hidden_item_of_a_map(app):
    app.conf.task_hidden_arguments = ["token"]
    app.task(name="log_in", shared=False)(lambda token="abc": None)
    search = app.operations.queues._connections.search("token=abc")

    assert search.compare("log_in", "()", "{}") is Match.UNKNOWN
    assert search.compare("celery.map", "()", "{'task': {'task': 'log_in'}, 'it': ['abc']}") is Match.UNKNOWN


@pytest.mark.parametrize(
    ("default", "answer"),
    [(Enum("Tenant", {"ACME": "acme"}).ACME, Match.YES), (None, Match.NO), (object(), Match.UNKNOWN)],
    ids=["enum", "None", "object"],
)
def test_a_default_is_compared_if_it_is_simple(app, default, answer):
    app.task(name="mail", shared=False)(lambda tenant=default: None)

    assert Search("tenant=acme", app._celeriac.load_tasks).compare("mail", "()", "{}") is answer


def test_an_answer_cannot_be_taken_for_a_truth_value():
    with pytest.raises(TypeError, match="YES"):
        bool(Match.NO)


def test_an_empty_phrase_is_refused():
    with pytest.raises(InvalidArgument, match="is empty"):
        Search('""')


def test_an_argument_that_was_cut_off_or_has_no_known_name_is_left_out(app):
    search = Search(None, app._celeriac.load_tasks)
    assert search.arguments("shop.charge", saferepr((5, "x" * 5000)), "{'a': 12...") == {"order": "5"}
    assert search.arguments("other", "(5,)", "{'a': 12}") == {"a": "12"}


def test_an_argument_without_a_value_is_refused():
    with pytest.raises(InvalidArgument, match="search: tenant= has no value"):
        Search("KeyError tenant=")


@pytest.mark.parametrize(
    ("since", "age_s"),
    [
        ("90s", 90),
        ("15m", 900),
        ("2h", 7200),
        ("7d", 604800),
        ("2030-01-31T08:00Z", 3600),
        (timedelta(1), 86400),
        (NOW, 0),
    ],
)
def test_a_past_time_is_an_age_or_a_time(since, age_s):
    assert since_at(since, NOW.timestamp()) == NOW.timestamp() - age_s


@pytest.mark.parametrize("since", ["", "90", "-5m", "soon", "2030-13-01", float("nan"), [1]])
def test_an_invalid_since_value_is_refused_with_examples(since):
    with pytest.raises(InvalidArgument, match=r"since: .* 15m"):
        since_at(since, NOW.timestamp())
