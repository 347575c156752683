"""The page of features says what is so, as far as names tell."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator

import pytest

import celeriac
from celeriac import AsyncResult, Celeriac, GroupResult, exceptions
from celeriac._core.model.calls.options import CALL_OPTIONS, TASK_OPTIONS
from celeriac._settings import Settings
from celeriac._settings.defaults import SETTINGS
from celeriac.web import webhooks
from support.paths import ROOT

PAGE = ROOT / "docs/celery/features.md"
AREAS = {
    "Application and configuration",
    "Tasks",
    "Calling",
    "Workflows",
    "Results",
    "Messages",
    "Routing and queues",
}
"""Those whose names are looked up."""

_NAME = re.compile(r"`(?:app\.|conf\.)?([A-Za-z]\w*)(?:=\S*|\(.*?\))?`")
_ELSEWHERE = {
    "celeryconfig",
    "get_task_logger",
    "register",
    "result_from_tuple",
    "route_for_task",
    "low",
    "normal",
    "high",
}


def _lines_under(heading: str) -> list[str]:
    return PAGE.read_text(encoding="utf-8").split(f"\n## {heading}\n")[1].split("\n## ")[0].splitlines()


def _supported() -> Iterator[tuple[str, str]]:
    """Yield the area and the text of each item in the lists of supported features."""
    area = ""
    for line in _lines_under("Supported features"):
        if line.startswith("### "):
            area = line.removeprefix("### ")
        elif line.startswith("- "):
            yield area, line


def test_each_feature_is_there_or_the_note_says_what_instead():
    lines = [line for line in _lines_under("Missing and partial features") if line.startswith("| ")]
    _header, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in lines)
    assert rows
    assert not [feature for feature, state, note in rows if state not in {"part", "no"} or not note]


@pytest.fixture
def known(app) -> set[str]:
    """Everything that a user can name."""
    task = app.task(lambda: None, name="t")
    objects = (
        celeriac,
        app,
        app.backend,
        task,
        task.s(),
        celeriac.group,
        AsyncResult("id"),
        GroupResult,
        exceptions,
        Settings,
        webhooks,
    )
    names = {name for each in objects for name in dir(each)}
    for function in (Celeriac, AsyncResult.get, Celeriac.config_from_object):
        names.update(inspect.signature(function).parameters)
    settings = {name for name, row in SETTINGS.items() if row.status == "used"}
    return names | settings | CALL_OPTIONS | TASK_OPTIONS | _ELSEWHERE


def test_every_name_that_the_page_marks_as_supported_exists(known):
    rows = [feature for area, feature in _supported() if area in AREAS]
    named = {name for feature in rows for name in _NAME.findall(feature) if not name.isupper()}
    assert len(named) > 100
    assert not sorted(named - known)
