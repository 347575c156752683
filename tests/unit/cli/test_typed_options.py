"""Commands get typed objects, and their callbacks still take click's keywords."""

from __future__ import annotations

import click
import pytest
from msgspec import Struct

from celeriac import Celeriac
from celeriac.cli import main
from celeriac.cli.command import CliCommand, ignored_option
from celeriac.cli.command_table import CommandTable
from celeriac.cli.commands.beat import beat
from celeriac.cli.typed_options import pass_group


class Paging(Struct, frozen=True):
    limit: int
    cursor: str | None


def test_an_invoked_command_gets_its_group_with_the_defaults_of_the_options():
    @click.command()
    @click.option("--limit", default=20)
    @click.option("--cursor")
    @click.option("--queue")
    @pass_group("paging", Paging)
    def search(queue, paging):
        return queue, paging

    assert click.Context(search).invoke(search, queue="mail", cursor="7") == ("mail", Paging(20, "7"))


def new_ping_command() -> click.Command:
    @click.command(cls=CliCommand)
    @click.option("-t", "--timeout", "timeout_s", default=1.0)
    @click.option("--json", "wants_json", is_flag=True)
    @ignored_option("--task", why="it is not needed", is_flag=False)
    def ping(timeout_s, wants_json):
        return timeout_s, wants_json

    return ping


def test_a_program_invokes_a_command_with_the_public_names_of_its_options():
    ping = new_ping_command()

    assert click.Context(ping).invoke(ping, timeout=5.0, json=True, task=None) == (5.0, True)
    assert click.Context(ping).invoke(ping) == (1.0, False)


def test_an_appended_option_is_not_taken_for_one_with_that_public_name():
    ping = new_ping_command()
    ping.params.append(click.Option(["--login-timeout", "timeout"], default=30.0))

    assert ping.main(["-t", "2"], standalone_mode=False) == (2.0, False)


@pytest.mark.parametrize(
    "line",
    [
        "call shop.pay",
        "result 7",
        "status --warnings",
        "report",
        "purge -f",
        "inspect --list",
        "control --list",
        "limits",
    ],
)
def test_a_program_can_append_an_option_and_read_it_in_a_wrapper(line, monkeypatch: pytest.MonkeyPatch, tmp_path):
    name, *words = line.split()
    command = CommandTable()[name]
    original = command.callback
    regions = []

    def wrapper(**values):
        regions.append(values["region"])
        return original(**values)

    with Celeriac(broker=f"sqlite:///{tmp_path}/queue.db", set_as_current=False) as app:
        app.send_task("shop.pay")  # creates the file
        usual_code = main([name, *words], app=app)
        monkeypatch.setattr(command, "params", [*command.params, click.Option(["--region"])])
        monkeypatch.setattr(command, "callback", wrapper)

        assert main([name, "--region", "eu", *words], app=app) == usual_code
    assert regions == ["eu"]


def test_an_option_that_a_program_appends_to_beat_reaches_the_scheduler(monkeypatch: pytest.MonkeyPatch):
    received = {}

    def run(self):
        received.update(self._options)

    monkeypatch.setattr(beat, "params", [*beat.params, click.Option(["--region"])])
    monkeypatch.setattr("celeriac.beat.program.Beat.run", run)
    with Celeriac(broker="memory://", set_as_current=False) as app:
        assert main(["beat", "--region", "eu", "--max-interval", "7"], app=app) == 0

    assert (received["region"], received["max_interval"]) == ("eu", 7)
