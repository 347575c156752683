"""Commands get typed objects, and their callbacks still take click's keywords."""

from __future__ import annotations

import click
import pytest
from msgspec import Struct

from celeriac import Celeriac
from celeriac.cli import main
from celeriac.cli.commands.beat import beat
from celeriac.cli.typed_options import CommandOptions, pass_group, pass_options


class Paging(Struct, frozen=True):
    limit: int
    cursor: str | None


class Options(CommandOptions, frozen=True):
    limit: int = 0


def test_an_invoked_command_gets_its_group_with_the_defaults_of_the_options():
    @click.command()
    @click.option("--limit", default=20)
    @click.option("--cursor")
    @click.option("--queue")
    @pass_group("paging", Paging)
    def search(queue, paging):
        return queue, paging

    assert click.Context(search).invoke(search, queue="mail", cursor="7") == ("mail", Paging(20, "7"))


def test_values_without_a_field_are_kept_apart():
    callback = pass_options(Options)(lambda options: options)

    assert callback(limit=3, region="eu", added=1) == Options(limit=3, added={"region": "eu", "added": 1})


def test_an_option_that_a_program_appends_to_beat_reaches_the_scheduler(monkeypatch: pytest.MonkeyPatch):
    received = {}

    def run(self):
        received.update(self._options)

    monkeypatch.setattr(beat, "params", [*beat.params, click.Option(["--region"])])
    monkeypatch.setattr("celeriac.beat.program.Beat.run", run)
    with Celeriac(broker="memory://", set_as_current=False) as app:
        assert main(["beat", "--region", "eu", "--max-interval", "7"], app=app) == 0

    assert (received["region"], received["max_interval"]) == ("eu", 7)
