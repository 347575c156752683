"""No command drops a filter because it is repeated. The tests walk all commands, so they cover new ones too."""

from __future__ import annotations

from collections.abc import Iterator

import click
import pytest

from celeriac import Celeriac
from celeriac.cli.command_table import COMMANDS
from celeriac.cli.extensions import ExtensionCommand, StandaloneCommand
from celeriac.cli.program import program
from celeriac.cli.remote import RemoteOptions, merge_remote_options

SELECT_NO_TASKS = set("worker beat multi call result events shell graph upgrade logtool console gateway serve".split())  # noqa: SIM905
"""The commands in which the last value of any option counts."""
NO_FILTERS = {"--timeout", "--signal"}
"""Celery's options of the other commands in which it does."""
VALUES = {"time": ("2h", "1h"), "duration": ("1s", "2s"), "moment": ("2030-01-01", "2031-01-01")}


def walk(path: str, command: click.Command) -> Iterator[tuple[str, click.Command]]:
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from walk(f"{path} {name}", command.get_command(context, name))


def two_values(parameter: click.Parameter) -> tuple[str, str]:
    if isinstance(parameter.type, click.Choice):
        return parameter.type.choices[0], parameter.type.choices[1]
    if parameter.name == "solar":
        return "sunrise,51,0", "sunset,51,0"
    if parameter.name == "at":
        return VALUES["moment"]
    if parameter.type.name == "json":
        return ("[1]", "[2]") if parameter.name == "args" else ('{"a": 1}', '{"a": 2}')
    return VALUES.get(parameter.type.name, ("1", "2"))


def parsed(command: click.Command, option: click.Option, *values: str) -> object:
    """Return the value of an option that is given once for each of `values`."""
    words = [word for value in values for word in (option.opts[-1], value)]
    for other in command.params:
        if other.required and other is not option:
            words += [*(other.opts[-1:] if isinstance(other, click.Option) else ()), two_values(other)[0]]
    return command.make_context("command", words, auto_envvar_prefix="TEST").params[option.name]


def options_of(name: str) -> Iterator[tuple[str, click.Command, click.Option]]:
    for path, command in walk(name, program.commands[name]):
        for option in command.params:
            if isinstance(option, click.Option) and not option.is_flag:
                yield path, command, option


@pytest.mark.parametrize("name", [name for name in COMMANDS if name not in SELECT_NO_TASKS])
def test_a_repeated_option_is_combined_or_refused(name):
    for path, command, option in options_of(name):
        first, second = two_values(option)
        where = f"{path} {option.opts}"
        if NO_FILTERS.intersection(option.opts) and name != "doctor":
            assert parsed(command, option, first, second) == parsed(command, option, second), where
        elif "--match" in option.opts:
            assert parsed(command, option, "a=1", "word b=2", "last") == "a=1 word b=2 last", where
            with pytest.raises(click.UsageError, match="where the value of b ends"):
                parsed(command, option, "a=1", "b=2 word")
            with pytest.raises(click.UsageError, match="empty"):
                parsed(command, option, "", "b=2")
        elif option.multiple:
            assert parsed(command, option, first, second) == (first, second), where
        else:
            with pytest.raises(click.UsageError, match=f"{option.opts[-1]} is given 2 times"):
                parsed(command, option, first, second)


@pytest.mark.parametrize("name", sorted(SELECT_NO_TASKS))
def test_a_command_that_lets_the_last_value_count_has_no_filter(name):
    assert not [path for path, _, option in options_of(name) if option.opts[-1] in {"--match", "--state", "--since"}]


@pytest.mark.parametrize("name", [name for name in COMMANDS if name not in SELECT_NO_TASKS])
def test_an_environment_variable_that_is_named_after_an_option_is_one_use_of_it(name, monkeypatch):
    for path, command, option in options_of(name):
        if not option.expose_value or option.required:
            continue
        value = "bulk mail" if option.metavar in {"A,B", "WORDS"} else two_values(option)[0]
        if option.type.name == "time":
            value = "2026-01-01"  # unlike "2h", it is the same each time
        expected = parsed(command, option, value)

        for word in (each[2:] for each in option.opts if each.startswith("--")):
            with monkeypatch.context() as environment:
                environment.setenv(f"TEST_{word.replace('-', '_').upper()}", value)
                assert parsed(command, option) == expected, f"{path} --{word}"


@pytest.mark.parametrize(
    ("line", "variable", "option"),
    [
        ("call shop.pay", "ID=order-7", "--id order-7"),
        ("call shop.pay", "WAIT=5", "--wait 5"),
        ("call shop.pay", "JSON=1", "--json"),
        ("result order-7", "WAIT=5", "--wait 5"),
        ("events", "JSON=1", "--json"),
        ("events", "FREQUENCY=9", "--frequency 9"),
        ("events", "FREQ=9", "--freq 9"),
        ("beat", "ENABLE_REMOTE_CONTROL=1", "--enable-remote-control"),
    ],
)
def test_a_command_that_selects_no_tasks_reads_such_variables_too(line, variable, option, monkeypatch):
    name, *words = line.split()
    command = program.commands[name]
    expected = command.make_context(name, [*words, *option.split()]).params

    monkeypatch.setenv(*f"TEST_{variable}".split("="))

    assert command.make_context(name, words, auto_envvar_prefix="TEST").params == expected


@pytest.mark.parametrize("way", ["default", "default_map"])
def test_a_program_can_give_purge_its_queues_as_text(way, monkeypatch, tmp_path):
    (option,) = (param for param in program.commands["purge"].params if param.name == "queues")
    defaults = {"purge": {"queues": "scratch"}} if way == "default_map" else None
    if way == "default":
        monkeypatch.setattr(option, "default", "scratch")

    url = f"sqlite:///{tmp_path}/queue.db"
    with Celeriac(broker=url) as app:
        for queue in ("celery", "scratch"):
            app.send_task("mail", queue=queue)

        assert program.main(["purge", "-f"], standalone_mode=False, default_map=defaults) == 0
        assert {depth.queue: depth.ready for depth in app.operations.queues.list() if depth.ready} == {"celery": 1}


def test_the_last_value_counts_for_an_option_that_a_program_appends(monkeypatch):
    purge = program.commands["purge"]
    monkeypatch.setattr(purge, "params", [*purge.params, click.Option(["--region"])])

    assert purge.make_context("purge", ["--region", "us", "--region", "eu"]).params["region"] == "eu"


@pytest.mark.parametrize("kind", [ExtensionCommand, StandaloneCommand])
def test_the_last_value_counts_in_the_command_of_another_package(kind):
    command = kind("chaos", params=[click.Option(["--kill-each"])])

    assert command.make_context("chaos", ["--kill-each", "1s", "--kill-each", "2s"]).params == {"kill_each": "2s"}


def test_a_worker_reads_no_variable_that_is_named_after_the_alias_of_an_option(monkeypatch):
    monkeypatch.setenv("TEST_DISCARD", "1")

    assert not program.commands["worker"].make_context("worker", [], auto_envvar_prefix="TEST").params["purge"]


def test_a_script_can_override_its_own_options_of_a_worker_as_in_celery():
    words = ["-Q", "a", "-l", "info", "-Q", "b", "-l", "error"]

    params = program.commands["worker"].make_context("worker", words).params

    assert (params["queues"], params["loglevel"]) == (("b",), "ERROR")


def test_destinations_before_and_after_a_remote_command_add_up():
    before = RemoteOptions(destination=("a",), timeout_s=5)
    after = RemoteOptions(destination=("b",), timeout_s=0)

    merged = merge_remote_options(before, after)

    assert (merged.destination, merged.wait_s) == (("a", "b"), 0)
