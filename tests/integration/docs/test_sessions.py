"""The examples that are marked as sessions work as written, and print what they show."""

from __future__ import annotations

import re
import shlex
import sys
from importlib import metadata
from pathlib import Path

import pytest

from support import manual
from support.paths import ROOT
from support.recipes import with_database

from . import reader

pytestmark = pytest.mark.slow

SESSIONS = manual.examples("session", "typed session")
_AGENT = "$HOME/celeriac/examples/agent"
_REDIS = "redis://queue.internal"
_DATABASE = re.compile(r"(postgresql\+\w+)://localhost/shop")


@pytest.mark.parametrize("example", SESSIONS, ids=str)
def test_a_session_works_as_written(example: manual.Example, tmp_path: Path, request: pytest.FixtureRequest):
    page = example.text
    if database := _DATABASE.search(page):
        page = page.replace(database[0], request.getfixturevalue("postgres_url").replace("postgresql", database[1], 1))
    if "django.db.backends.postgresql" in page:
        page = with_database(page, request.getfixturevalue("postgres_url"))
    if _REDIS in page:
        page = page.replace(_REDIS, request.getfixturevalue("redis_url"))
    if _AGENT in page:
        if sys.version_info < (3, 11):
            pytest.skip("Pydantic AI needs Python 3.11")
        page = page.replace(_AGENT, shlex.quote(str(ROOT / "examples" / "agent")))
        request.getfixturevalue("monkeypatch").setenv("AGENT_WORD_S", "0")
    with reader.Reader(tmp_path) as someone:
        someone.follow(page)
    if someone.differences:
        pytest.fail("\n\n".join(someone.differences), pytrace=False)


@pytest.mark.parametrize(
    "page",
    [
        "```python\nprint(1 + 1)  # 3\n```",
        "```python\n1 / 0\n```",
        "```python\nif True:\n    pass\nprint('a shell needs an empty line before this one')\n```",
        "```console\n$ echo 2 tasks in 5 s\n3 tasks in 5 s\n```",
        "```console\n$ echo more than is shown\nmore\n```",
        "```console\n$ false\n...\n```",
    ],
)
def test_a_page_that_is_wrong_is_noticed(page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(reader, "_WAIT_S", 0)
    with reader.Reader(tmp_path) as someone:
        someone.follow(page)
    assert len(someone.differences) == 1


def test_the_install_lines_name_the_clone_and_extras_that_exist():
    text = "".join(example.text for example in SESSIONS)
    named = re.findall(r'pip install "\$HOME/celeriac\[([\w,-]+)\]"', text)
    assert len(named) == text.count("pip install")
    assert set(",".join(named).split(",")) <= set(metadata.metadata("celeriac").get_all("Provides-Extra"))
