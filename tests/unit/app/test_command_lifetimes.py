"""Each remote command says how long it lasts, and a revocation that would not last is refused."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from contextlib import closing

import pytest

from celeriac import Celeriac
from celeriac._core.control.commands import COMMANDS, EndsWithWorker
from celeriac._core.control.messages import control_topic, decode_request
from celeriac.app.control import Control
from celeriac.cli import main
from support.paths import ROOT
from support.stamps import stamps_can_be_revoked

ENDING = {name: command.lifetime for name, command in COMMANDS.items() if isinstance(command.lifetime, EndsWithWorker)}
BY_STAMP = "revoke_by_stamped_headers"
STAMPS = {"customer": "acme"}


def on_one_line(text: str) -> str:
    return " ".join(text.split())


def names_in(text: str) -> list[str]:
    """Return what a text has in backticks."""
    return re.findall(r"`([^`]+)`", text)


def rows_of_the_guide() -> dict[str, list[str]]:
    """Return the effect and the lasting way of each command in the guide's table."""
    guide = (ROOT / "docs/operating/control.md").read_text()
    section = guide.partition("## How long a command lasts")[2].partition("\n#")[0]
    rows = [line.strip("|").split("|") for line in section.splitlines() if line.startswith("| `")]
    return {name: [cell.strip() for cell in cells] for commands, *cells in rows for name in names_in(commands)}


def test_every_command_that_changes_something_declares_its_lifetime():
    assert [name for name, command in COMMANDS.items() if command.kind == "control" and not command.lifetime] == []


def test_the_guide_has_the_declared_lifetime_of_every_listed_command():
    declared = {
        name: "ends with the worker" if name in ENDING else f"is {command.lifetime}"
        for name, command in COMMANDS.items()
        if command.kind == "control" and command.is_visible
    }
    assert {name: effect for name, (effect, _) in rows_of_the_guide().items()} == declared


@pytest.mark.parametrize("name", ENDING)
def test_the_docstring_the_help_and_the_guide_name_the_lasting_way(name: str, capsys: pytest.CaptureFixture[str]):
    docstring = on_one_line(inspect.getdoc(getattr(Control, name)) or "")
    _, way_in_guide = rows_of_the_guide()[name]
    assert main(["control", name, "--help"]) == 0
    help_text = capsys.readouterr().out

    assert "ends with the worker" in docstring
    assert "".join(ENDING[name].note.split()) in "".join(help_text.split())  # a line may break within an option

    ways = names_in(ENDING[name].lasting_way)
    assert ways
    assert [way for way in ways if way not in docstring or way not in way_in_guide] == []


@pytest.fixture
def app(tmp_path) -> Iterator[Celeriac]:
    with Celeriac("stamps", broker=f"sqlite:///{tmp_path}/store.db", set_as_current=False) as app:
        yield app


def commands_heard(app: Celeriac, listener) -> list[str]:
    """Return the names of the commands that were sent before this call."""
    app.control.heartbeat()
    names: list[str] = []
    while "heartbeat" not in names:
        received = listener.receive(5)
        assert received
        names += [decode_request(data).command for _, data in received]
    return names[:-1]


WAYS_TO_SEND = {
    "method": lambda app: app.control.revoke_by_stamped_headers(STAMPS, timeout=0),
    "method with replies": lambda app: app.control.revoke_by_stamped_headers(STAMPS, reply=True, timeout=0),
    "result": lambda app: app.AsyncResult("one").revoke_by_stamped_headers(STAMPS, timeout=0),
    "broadcast": lambda app: app.control.broadcast(BY_STAMP, {"headers": STAMPS}),
    "broadcast with replies": lambda app: app.control.broadcast(BY_STAMP, headers=STAMPS, reply=True, timeout=0),
    "ask": lambda app: app.control.ask(BY_STAMP, {"headers": STAMPS}, timeout=0),
}


@pytest.mark.parametrize("way", WAYS_TO_SEND)
def test_a_revocation_by_stamp_is_sent_only_with_the_compatibility_package(app: Celeriac, way: str):
    with closing(app._celeriac.producer.broker().bus.subscribe([control_topic()])) as listener:
        with pytest.raises(NotImplementedError, match=r"app\.control\.revoke\(ids\)"):
            WAYS_TO_SEND[way](app)
        assert commands_heard(app, listener) == []

        with stamps_can_be_revoked():
            WAYS_TO_SEND[way](app)
        assert commands_heard(app, listener) == [BY_STAMP]


def test_a_revocation_by_stamp_is_not_sent_to_a_single_worker(app: Celeriac):
    with pytest.raises(NotImplementedError, match=r"app\.control\.revoke\(ids\)"):
        app.operations.workers.command("w@h", BY_STAMP, {"headers": STAMPS}, timeout_s=0)


@pytest.mark.parametrize("options", [[], ["--terminate"], ["--json"], ["-d", "w@h"]])
def test_the_command_line_refuses_a_revocation_by_stamp(app: Celeriac, options, capsys: pytest.CaptureFixture[str]):
    assert main(["control", BY_STAMP, "customer=acme", *options], app=app) == 2
    assert "celeriac control revoke ID" in capsys.readouterr().err
