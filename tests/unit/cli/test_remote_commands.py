"""The verbs that are made of declarations: their words, their help, their completion."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from celeriac import Celeriac
from celeriac._core.control.commands import COMMANDS, commands_of
from celeriac.cli import main
from celeriac.cli.commands.inspect import _lines
from celeriac.cli.commands.status import _node
from celeriac.cli.invocation import Invocation
from celeriac.cli.remote import NodeReplies, RemoteOptions, warn_missing_replies
from support.stamps import stamps_can_be_revoked


@pytest.fixture(autouse=True)
def untouched(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The program exports addresses: each test gets its own environment and folder."""
    monkeypatch.chdir(tmp_path)
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("CELERY_", "NO_COLOR"))}
    monkeypatch.setattr(os, "environ", kept)


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """What would be asked, in place of asking it."""
    said: list[Any] = []

    def note(_app: Any, command: str, arguments: dict[str, Any], asking: Any) -> Any:
        said.append((command, arguments, asking.wait_s, asking.destination, asking.wants_json))
        raise KeyboardInterrupt

    for module in ("inspect", "control"):
        monkeypatch.setattr(f"celeriac.cli.commands.{module}.broadcast_command", note)
    return said


@pytest.mark.parametrize("verb", ["status", "inspect", "control", "shell", "result"])
def test_the_help_of_a_command_has_examples_of_it(verb: str, capsys: pytest.CaptureFixture[str]):
    assert main([verb, "--help"]) == 0
    shown = capsys.readouterr().out
    assert f"celeriac -A proj {verb}" in shown
    assert "Examples:" in shown


@pytest.mark.parametrize("name", [name for name, command in COMMANDS.items() if command.is_visible])
def test_every_command_has_help_and_is_listed_with_its_full_name(name: str, capsys: pytest.CaptureFixture[str]):
    command = COMMANDS[name]
    assert main([command.kind, "--help"]) == 0
    assert f"{name} " in capsys.readouterr().out
    assert main([command.kind, name, "--help"]) == 0
    shown = capsys.readouterr().out
    assert command.help in shown
    assert "stored" not in shown, "what is of no use to people is not shown"


def test_the_names_of_commands_are_listed_for_programs(capsys: pytest.CaptureFixture[str]):
    assert main(["inspect", "--list"]) == 0
    assert capsys.readouterr().out.split() == [command.name for command in commands_of("inspect")]
    assert main(["control", "-l"]) == 0
    assert "shutdown" in capsys.readouterr().out.split()


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["inspect", "ping"], ("ping", {}, 1.0, None, False)),
        (["inspect", "-t", "5", "ping", "-j"], ("ping", {}, 5.0, None, True)),
        (["inspect", "-t", "5", "ping", "-t", "0"], ("ping", {}, 0.0, None, False)),
        (["inspect", "-d", "a,b", "active"], ("active", {}, 1.0, ("a", "b"), False)),
        (["inspect", "dump_active", "-j"], ("active", {}, 1.0, None, True)),
        (["inspect", "query_task", "x", "y"], ("query_task", {"ids": ["x", "y"]}, 1.0, None, False)),
        (["inspect", "conf", "--with-defaults"], ("conf", {"with_defaults": True}, 1.0, None, False)),
        (["inspect", "registered", "rate_limit"], ("registered", {"taskinfoitems": ["rate_limit"]}, 1.0, None, False)),
        (["control", "add_consumer", "mail"], ("add_consumer", {"queue": "mail"}, 1.0, None, False)),
        (
            ["control", "time_limit", "proj.add", "1.5", "3"],
            ("time_limit", {"task_name": "proj.add", "soft": 1.5, "hard": 3}, 1.0, None, False),
        ),
        (
            ["control", "revoke_by_stamped_headers", "a=1", "b=2", "--terminate"],
            ("revoke_by_stamped_headers", {"headers": {"a": ["1"], "b": ["2"]}, "terminate": True}, 1.0, None, False),
        ),
        (["inspect", "memdump"], ("memdump", {}, 1.0, None, False)),
        (["control", "shutdown", "-d", "w1@h"], ("shutdown", {}, 1.0, ("w1@h",), False)),
    ],
)
@stamps_can_be_revoked()
def test_command_line_arguments_become_a_control_request(words: list[str], expected: Any, asked: list[Any]):
    with Celeriac("words", set_as_current=False) as app:
        main(words, app=app)
    command, arguments, *rest = asked[0]
    said = {name: value for name, value in arguments.items() if value not in (False, [])}
    assert (command, said, *rest) == expected


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["inspect", "pnig"], "Did you mean `ping`?"),
        (["inspect", "shutdown"], "celeriac control shutdown"),
        (["control", "ping"], "celeriac inspect ping"),
        (["inspect", "query_task"], "ID"),
        (["inspect", "hello"], "hello"),
        (["control", "revoke_by_stamped_headers", "acme"], "NAME=VALUE"),
        (["control", "revoke"], "ID"),
        (["inspect", "ping", "extra"], "extra"),
        (["inspect", "ping", "-t", "-1"], "-1"),
        (["inspect", "ping", "-A", "proj"], "before the command"),
    ],
)
def test_invalid_arguments_give_a_usage_error(words: list[str], said: str, capsys: pytest.CaptureFixture[str]):
    assert main(words) == 2
    assert said in capsys.readouterr().err


@pytest.mark.parametrize(
    ("typed", "offered"), [("celeriac inspect act", {"active", "active_queues"}), ("celeriac sta", {"status"})]
)
def test_the_tab_key_completes_commands_and_subcommands(
    typed: str, offered: set[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    monkeypatch.setitem(os.environ, "_CELERIAC_COMPLETE", "bash_complete")
    monkeypatch.setitem(os.environ, "COMP_WORDS", typed)
    monkeypatch.setitem(os.environ, "COMP_CWORD", str(len(typed.split()) - 1))
    with pytest.raises(SystemExit):
        main([])
    assert {line.partition(",")[2] for line in capsys.readouterr().out.split()} == offered


def test_nested_answers_are_shown_a_line_per_value():
    answer = {"a": {"b": [1, 2], "c": None}, "d": [], "e": 1.5, "f": [{"x": 1, "y": 2}]}
    assert list(_lines(answer)) == ["a:", "  b:", "    1", "    2", "  c: -", "d: -", "e: 1.5", "f:", "  x: 1, y: 2"]
    assert list(_lines([])) == ["-"]


def test_missing_replies_and_duplicate_node_names_give_a_warning(capsys: pytest.CaptureFixture[str]):
    fine = NodeReplies({"a": {"ok": "pong"}, "b": {"ok": "pong"}}, 2, 2)
    warn_missing_replies(Invocation(), fine, RemoteOptions())
    assert capsys.readouterr().err == ""
    warn_missing_replies(Invocation(), NodeReplies({"a": 1}, 1, 3), RemoteOptions(timeout_s=2.5))
    assert "2 nodes did not answer within 2.5 s" in capsys.readouterr().err
    warn_missing_replies(Invocation(), NodeReplies({"a": 1}, 2, 2), RemoteOptions())
    assert "same name" in capsys.readouterr().err
    warn_missing_replies(Invocation(), NodeReplies({"a": 1}, 1, 9), RemoteOptions(destination=("a",)))
    warn_missing_replies(Invocation(quiet=True), NodeReplies({"a": 1}, 1, 9), RemoteOptions())
    assert capsys.readouterr().err == ""


def test_an_error_reply_from_a_node_gives_exit_code_1():
    assert NodeReplies({"a": {"ok": "pong"}, "b": [1]}, 2, 2).exit_code == 0
    assert NodeReplies({"a": {"ok": "pong"}, "b": {"error": "no such thing"}}, 2, 2).exit_code == 1


@pytest.mark.parametrize(
    ("said", "shown"),
    [
        ("celeriac:prefork+asyncio", "prefork+asyncio"),
        ("celery.concurrency.prefork:TaskPool", "prefork"),
        ("celery.concurrency.solo:TaskPool", "solo"),
        ("", ""),
    ],
)
def test_the_pool_name_is_shown_for_celery_and_celeriac_workers(said: str, shown: str):
    node = _node("w@h", {"pid": 1, "pool": {"implementation": said}})
    assert node["pool"] == shown
