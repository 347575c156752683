"""The arguments of `celeriac multi`, and the command lines in the deployment examples."""

from __future__ import annotations

import re
import shlex

import click
import pytest
import yaml

from celeriac.cli import main
from celeriac.cli.commands.multi.arguments import parse_workers
from celeriac.cli.commands.worker import worker
from celeriac.cli.program import program
from support.paths import ROOT

pytestmark = pytest.mark.posix("multi is refused")

EXAMPLES = ROOT / "examples" / "deploy"


def worker_options(arguments: list[str]) -> dict[str, object]:
    return worker.make_context("worker", arguments[arguments.index("worker") + 1 :]).params


@pytest.mark.parametrize(
    ("line", "names"),
    [
        ("2", ["celery1@box.org", "celery2@box.org"]),
        ("2 --range-prefix=w --hostname=there", ["w1@there", "w2@there"]),
        ("a b@%h c@%n", ["a@box.org", "b@box.org", "c@box"]),
        ("-E a --suffix=.x --prefix=p", ["pa@box.org.x"]),
    ],
)
def test_nodes_are_named_or_counted(line: str, names: list[str]):
    assert [node.name for node in parse_workers(line.split(), "box.org", ["-E"])] == names


def test_the_options_of_selected_nodes_override_the_shared_ones():
    line = "a b c -c:1-2 8 -c 3 -Q:b,3 %n.q -Ofair --time-limit:c=5 -A proj --workdir=/srv -p %n.pid -- x=1"
    nodes = parse_workers(line.split(), "box", [])
    options = [worker_options(node.arguments) for node in nodes]
    assert [(one["concurrency"], list(one["queues"] or ()), one["time_limit"]) for one in options] == [
        (8, [], None),
        (8, ["b.q"], None),
        (3, ["c.q"], 5),
    ]
    assert nodes[0].arguments[:3] == ["--app=proj", "--workdir=/srv", "worker"]
    assert (nodes[0].pidfile, nodes[0].logfile) == ("/srv/a.pid", "/var/log/celery/a.log")
    assert options[0]["settings"] == ("x=1",)


def test_show_get_and_expand_print_without_starting(capsys: pytest.CaptureFixture[str]):
    assert main(["-A", "proj", "multi", "get", "b", "a", "b", "-n", "h", "-c:b", "2", "--", "x=1"]) == 0
    assert re.search(r" -m celeriac -A proj worker --detach -n b@h .* -c 2 -- x=1\n$", capsys.readouterr().out)
    assert main(["multi", "expand", "%n.log", "2"]) == 0
    assert capsys.readouterr().out == "celery1.log\ncelery2.log\n"


@pytest.mark.parametrize(
    ("line", "said"), [("start", "No workers"), ("strat a", "`start`"), ("show a -c:2 1", "no worker '2'")]
)
def test_a_mistake_is_named(line: str, said: str, capsys: pytest.CaptureFixture[str]):
    assert main(["multi", *line.split()]) == 2
    assert said in capsys.readouterr().err


def example_commands() -> list[list[str]]:
    text = "".join(path.read_text() for path in sorted(EXAMPLES.rglob("*")) if path.is_file()).replace("%%", "%")
    commands = [shlex.split(line) for line in re.findall(r"bin/celeriac (.*)", text)]
    commands += [yaml.safe_load(words)[1:] for words in re.findall(r'\["celeriac".*\]', text)]
    (container,) = yaml.safe_load((EXAMPLES / "kubernetes.yaml").read_text())["spec"]["template"]["spec"]["containers"]
    return [*commands, [*container["command"][1:], *container["args"]]]


@pytest.mark.parametrize("words", example_commands(), ids=" ".join)
def test_the_command_lines_of_the_examples_are_valid(words: list[str]):
    name, *rest = words[words.index("-A") + 2 :] if "-A" in words else words
    if name == "multi":
        for node in parse_workers([word for word in rest[1:] if word != "-HUP"], "box", []):
            assert worker_options(node.arguments)["pidfile"] == "/run/celeriac/%n.pid"
        return
    command = program.get_command(click.Context(program), name)
    if isinstance(command, click.Group):
        command = command.get_command(click.Context(command), rest.pop(0))
    assert not command.make_context(name, rest).params.get("settings")
