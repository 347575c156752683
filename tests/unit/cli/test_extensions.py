"""Options that an app adds, commands that other packages add, and `graph`."""

from __future__ import annotations

from collections.abc import Iterator

import click
import pytest

from celeriac import Celeriac, bootsteps, signals
from celeriac.cli import main
from celeriac.worker.control import custom, inspect_command


@pytest.fixture
def app() -> Iterator[Celeriac]:
    with Celeriac("shop", broker="memory://extensions", set_as_current=False) as made:
        yield made


@pytest.fixture
def preloaded() -> Iterator[list[dict[str, object]]]:
    seen: list[dict[str, object]] = []

    def receiver(options, **_):
        seen.append(options)

    signals.user_preload_options.connect(receiver)
    yield seen
    signals.user_preload_options.disconnect(receiver)


@pytest.fixture
def installed(tmp_path, monkeypatch) -> None:
    (tmp_path / "shop_tools.py").write_text(
        "import click\n"
        "@click.command()\n"
        "@click.argument('item')\n"
        "@click.pass_context\n"
        "def stock(ctx, item): ctx.obj.echo(f'{ctx.obj.app.main} has {item}')\n"
    )
    info = tmp_path / "shop_tools-1.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Name: shop-tools\nVersion: 1\n")
    (info / "entry_points.txt").write_text(
        "[celery.commands]\nstock = shop_tools:stock\nbroken = shop_tools:nothing\ngraph = shop_tools:stock\n"
    )
    monkeypatch.syspath_prepend(str(tmp_path))


def test_a_preload_option_is_signalled_once_whether_or_not_it_is_given(app, preloaded):
    app.user_options["preload"].add(click.Option(["-Z", "--template"], default="plain"))
    assert main(["graph", "-Z", "fancy", "bootsteps"], app=app) == 0
    assert main(["graph", "bootsteps"], app=app) == 0
    assert preloaded == [{"template": "fancy"}, {"template": "plain"}]


def test_the_help_of_a_command_shows_the_options_of_the_app(app, capsys):
    app.user_options["worker"].add(click.Option(["--region"], help="Where the worker stands."))
    assert main(["worker", "--help"], app=app) == 0
    assert "Where the worker stands." in capsys.readouterr().out
    assert main(["call", "--region", "north", "add"], app=app) == 2


@pytest.mark.parametrize(
    ("option", "code", "said"),
    [
        (click.Option(["--region"], required=True), 2, "Missing option '--region'"),
        (click.Option(["--queue"]), 78, "the command call already has the option --queue"),
        ("--region", 78, "which is not an option"),
    ],
)
def test_a_missing_or_invalid_option_of_the_app_is_refused(app, capsys, option, code, said):
    app.user_options["preload"].add(option)
    assert main(["call", "add"], app=app) == code
    assert said in capsys.readouterr().err


@pytest.mark.usefixtures("installed")
def test_an_installed_command_is_listed_and_gets_the_app(app, capsys):
    assert main(["--help"]) == 0
    assert "stock" in capsys.readouterr().out
    assert main(["stock", "tea"], app=app) == 0
    assert capsys.readouterr().out == "shop has tea\n"


@pytest.mark.usefixtures("installed")
def test_a_broken_installed_command_is_reported_and_replaces_no_other(app, capsys):
    assert main(["broken"], app=app) == 70
    assert "broken (shop_tools:nothing) could not be imported" in capsys.readouterr().err
    assert main(["graph", "bootsteps"], app=app) == 0


def test_a_custom_command_is_listed_and_its_words_are_checked(app, capsys, request):
    request.addfinalizer(lambda: custom._registered.pop("shelf_count"))

    @inspect_command(args=[("shelf", int)])
    def shelf_count(state, shelf):
        return shelf

    assert main(["inspect", "--list"], app=app) == 0
    assert "shelf_count" in capsys.readouterr().out.split()
    for words, said in (
        (["inspect", "shelf_count", "top"], "shelf='top' is invalid"),
        (["inspect", "shelf_count", "1", "2"], "takes at most 1 arguments"),
        (["control", "shelf_count"], "Use `celeriac inspect shelf_count`"),
    ):
        assert main(words, app=app) == 2
        assert said in capsys.readouterr().err


def arrows(dot: str) -> set[tuple[str, str]]:
    rows = [line.strip().rstrip(";") for line in dot.splitlines()[1:-1]]
    labels = {row.split()[0]: row.split('"')[1] for row in rows if "label" in row}
    return {(labels[row.split()[0]], labels[row.split()[2]]) for row in rows if "->" in row}


def test_the_graph_of_bootsteps_points_to_what_starts_first(app, capsys):
    class Cache(bootsteps.Step):
        requires = ("celery.worker.components:Timer",)

    class Index(bootsteps.Step):
        requires = (Cache,)

    app.steps["worker"].add(Index)
    assert main(["graph", "bootsteps"], app=app) == 0
    assert arrows(capsys.readouterr().out) == {
        *(("Consumer", "Worker"), ("Worker", "Cache"), ("Worker", "Index")),
        *(("Index", "Cache"), ("Cache", "Timer (built in)")),
    }


def test_the_graph_of_workers_abbreviates_and_hides_passwords(app, capsys):
    words = ["nodes:a,b", "threads:3", "wmax:1", "tmax:1", "broker:amqp://me:secret@box//", "backend:disabled"]
    assert main(["graph", "workers", *words], app=app) == 0
    drawn = capsys.readouterr().out
    assert "secret" not in drawn
    assert {(start, end[:6]) for start, end in arrows(drawn)} == {
        ("a", "Broker"), ("Slot", "a"), ("2 more", "a"), ("1 more workers", "Broker"),
    }  # fmt: skip
