from __future__ import annotations

from datetime import datetime, timedelta, timezone

import click
import pytest

from celeriac.cli import params


def convert(kind: click.ParamType, text: str) -> object:
    return kind.convert(text, None, None)


@pytest.mark.parametrize("text", ["[2, 3", '{"x": 1}', "2, 3", "", "[1,]"])
def test_positional_arguments_that_are_not_a_json_list_are_refused_with_an_example(text: str):
    with pytest.raises(click.BadParameter, match="-a '"):
        convert(params.JSON_LIST, text)


def test_a_json_error_points_at_its_column():
    with pytest.raises(click.BadParameter) as caught:
        convert(params.JSON_LIST, '[1, "two]')
    lines = caught.value.message.splitlines()
    assert "column 5" in lines[0]
    assert lines[1].lstrip() == '[1, "two]'
    assert lines[2].index("^") == lines[1].index('"')


def test_a_long_json_text_is_shown_around_its_error_only():
    text = "[" + "1, " * 5000 + "x" + ", 1" * 5000 + "]"
    with pytest.raises(click.BadParameter) as caught:
        convert(params.JSON_LIST, text)
    lines = caught.value.message.splitlines()
    assert max(map(len, lines)) < 120
    assert lines[1][lines[2].index("^")] == "x"


def test_arguments_by_name_are_an_object():
    assert convert(params.JSON_OBJECT, '{"x": [1, null]}') == {"x": [1, None]}
    with pytest.raises(click.BadParameter, match="not an object"):
        convert(params.JSON_OBJECT, "[1]")


def test_a_datetime_argument_always_gets_a_time_zone():
    assert convert(params.DATETIME, "2030-01-01T08:00:00Z") == datetime(2030, 1, 1, 8, tzinfo=timezone.utc)
    assert convert(params.DATETIME, "2030-01-01T08:00:00+02:00") == datetime(2030, 1, 1, 6, tzinfo=timezone.utc)
    with pytest.raises(click.BadParameter, match="has no time zone"):
        convert(params.DATETIME, "2030-01-01T08:00:00")


def test_expires_is_seconds_or_a_moment():
    assert convert(params.SECONDS_OR_DATETIME, "90.5") == pytest.approx(90.5)
    assert isinstance(convert(params.SECONDS_OR_DATETIME, "2030-01-01T00:00Z"), datetime)
    for text in ("soon", "inf", "nan"):
        with pytest.raises(click.BadParameter, match="seconds"):
            convert(params.SECONDS_OR_DATETIME, text)


def test_the_example_moment_is_itself_valid_and_in_the_future():
    with pytest.raises(click.BadParameter) as caught:
        convert(params.DATETIME, "tomorrow")
    example = caught.value.message.rpartition(" ")[2]
    moment = params.parse_datetime(example)
    assert moment is not None
    assert moment > datetime.now(timezone.utc) + timedelta(minutes=30)


def test_names_lose_blanks_duplicates_and_empty_ones():
    assert convert(params.NAMES, " a, b,,a ,") == ("a", "b")
    for text in ("", " , "):
        with pytest.raises(click.BadParameter, match="no name"):
            convert(params.NAMES, text)


@pytest.mark.parametrize(
    ("text", "level"),
    [("info", "INFO"), ("WARN", "WARNING"), ("fatal", "CRITICAL"), ("10", "DEBUG"), ("15", "15")],
)
def test_log_levels_are_taken_by_name_and_number(text: str, level: str):
    assert convert(params.LEVEL, text) == level


def test_a_mistyped_log_level_gets_the_near_one():
    with pytest.raises(click.BadParameter, match="Did you mean WARNING"):
        convert(params.LEVEL, "waring")


def test_priorities_are_numbers_or_names():
    assert convert(params.PRIORITY, "0") == 0
    assert convert(params.PRIORITY, "HIGH") == "high"
    for text in ("256", "-1", "urgent", "1.5"):
        with pytest.raises(click.BadParameter, match="0 to 9"):
            convert(params.PRIORITY, text)


def test_pools_are_taken_by_our_names_by_celerys_and_as_a_list():
    assert convert(params.POOL_NAMES, "processes") == "prefork"
    assert convert(params.POOL_NAMES, "prefork, asyncio") == "prefork,asyncio"
    assert convert(params.POOL_NAMES, "celery.concurrency.thread:TaskPool") == "threads"


def test_unknown_pools_are_refused_with_those_that_work():
    with pytest.raises(click.BadParameter, match=r"unknown pool 'fibers'.*prefork.*solo"):
        convert(params.POOL_NAMES, "fibers")
    with pytest.raises(click.BadParameter, match="Did you mean prefork"):
        convert(params.POOL_NAMES, "preforc")
