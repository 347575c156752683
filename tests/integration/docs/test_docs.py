"""The documentation is true: its programs run, print what they say, and its links lead somewhere.

`support/manual.py` finds the examples, and test_sessions.py follows those that are sessions. In a program, a Python block
whose first line is a comment with a file name is a module. All other Python blocks are joined, and run beside a worker on
the modules' app. A comment behind a `print` is what it prints. In blocks marked `console`, every `$ celeriac` line must
exit with 0. If there are modules named `test_*.py`, pytest runs those instead.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from support import manual
from support.paths import ROOT
from support.processes import run_python, start_python
from support.waiting import SCALE
from support.workers import Site

pytestmark = pytest.mark.slow

PROGRAMS = manual.examples("program", "sandbox")
ALL_PAGES = sorted({*ROOT.glob("*.md"), *manual.PAGES})
RUN_S = 50 * SCALE

_FILE = re.compile(r"# (\w+\.py)\n")
_APP = re.compile(r'app = (Celer|\w+\.extensions\["celery"\])')
_PRINTS = re.compile(r"^\s*print\(.*\)\s+# (.+)$", re.MULTILINE)
_SHOWN = re.compile(r"^\$ python (\w+\.py)\n(.+?)(?=^[$`])", re.MULTILINE | re.DOTALL)
_LINK = re.compile(r"\]\(([^)#\s]*)(?:#([^)]*))?\)")

_SERVERS = {
    "redis://localhost:6379/0": "redis_url",
    "amqp://guest:guest@localhost:5672//": "rabbit_url",
    "postgresql://localhost/shop": "postgres_url",
}
"""Addresses on pages, and the fixtures that stand for them."""


@dataclass
class Code:
    """The code of one example."""

    modules: dict[str, str] = field(default_factory=dict)
    program: str = ""
    commands: list[str] = field(default_factory=list)

    @property
    def app_module(self) -> str | None:
        """The module that has the example's app."""
        return next((name[:-3] for name, text in self.modules.items() if _APP.search(text)), None)


def _read(markdown: str) -> Code:
    code = Code()
    for language, text in manual.BLOCK.findall(markdown):
        if language == "python":
            named = _FILE.match(text)
            if named:
                code.modules[named[1]] = text
            else:
                code.program += text
        elif language == "console":
            code.commands += [line[2:] for line in text.splitlines() if line.startswith("$ ")]
    return code


def _environment() -> dict[str, str]:
    # Commands that ask workers wait for their answers as long as it takes.
    asking = {f"CELERY_{verb}_TIMEOUT_S": f"{RUN_S / 2:g}" for verb in ("STATUS", "INSPECT", "CONTROL")}
    python = {"PYTHONPATH": str(ROOT / "src"), "PYTHONWARNINGS": "error", "PYTHONUNBUFFERED": "1"}
    return {**os.environ, **python, **asking}


@contextmanager
def _worker(app: str, folder: Path) -> Iterator[None]:
    options = ("-c", "2", "-Q", "celery,reports,main")
    with closing(Site(folder, app, environment=_environment())) as site:
        worker = site.start_worker(*options, log_level=None, log_name="worker")
        yield
        assert worker.stop(within_s=30) == 0, worker.output()


def _run(command: list[str], folder: Path) -> str:
    done = run_python(command, cwd=folder, env=_environment(), timeout_s=RUN_S)
    log = folder / "worker.log"
    shown = log.read_text(errors="replace")[-2000:] if log.exists() else ""
    assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}\nworker:\n{shown}"
    return done.stdout


def _tests(code: Code) -> list[str]:
    return [name for name in code.modules if name.startswith("test_")]


@pytest.mark.parametrize("example", [each for each in PROGRAMS if _tests(_read(each.text))], ids=str)
def test_the_tests_of_a_page_pass(example: manual.Example, tmp_path: Path):
    code = _read(example.text)
    for name, text in code.modules.items():
        (tmp_path / name).write_text(text)
    # The plugin is named, so that it is there in an environment that was installed before it was.
    options = ["-q", "-p", "no:cacheprovider", "-p", "celeriac.contrib.pytest"]
    _run(["-m", "pytest", *options, *_tests(code)], tmp_path)


@pytest.mark.parametrize("example", [each for each in PROGRAMS if not _tests(_read(each.text))], ids=str)
def test_a_program_prints_what_it_says(example: manual.Example, tmp_path: Path, request: pytest.FixtureRequest):
    code = _read(example.text)
    for name, text in code.modules.items():
        # Nobody's own server is touched.
        for address, fixture in _SERVERS.items():
            if address in text:
                text = text.replace(address, request.getfixturevalue(fixture))  # noqa: PLW2901 - the same text
        (tmp_path / name).write_text(text)
    assert code.app_module
    (tmp_path / "program.py").write_text(code.program)
    with nullcontext() if example.kind == "sandbox" else _worker(code.app_module, tmp_path):
        shown = _SHOWN.findall(example.text)
        assert shown or code.program
        for name, output in shown:
            assert _run([name], tmp_path) == output
        if code.program:
            assert _run(["program.py"], tmp_path).splitlines() == _PRINTS.findall(code.program)
        for command in code.commands:
            words = shlex.split(command)
            if words[0] == "celeriac" and "worker" not in words:
                _run(["-m", *words], tmp_path)


@pytest.mark.parametrize("example", manual.examples("several brokers"), ids=str)
def test_the_example_with_several_brokers_runs_on_each(example: manual.Example, tmp_path: Path, make_redis):
    text = example.text
    for host in ("north", "south", "results"):
        text = text.replace(f"redis://{host}:6379/0", make_redis().url())
    code = _read(text)
    (tmp_path / "shop.py").write_text(code.modules["shop.py"])
    (tmp_path / "program.py").write_text(code.program)
    with ExitStack() as stack:
        for command in code.commands:
            arguments = ["-m", *shlex.split(command)]
            worker = start_python(arguments, cwd=tmp_path, log=tmp_path / "worker.log", env=_environment())
            stack.callback(worker.wait, RUN_S)
            stack.callback(worker.terminate)
        assert _run(["program.py"], tmp_path).splitlines() == _PRINTS.findall(code.program)


_BILLING = """
import os, pathlib, signal

def note(text):
    with open("ledger", "a") as ledger:
        print(text, file=ledger)

def pay_back(order):
    note(f"paid {order}")

def email(order):
    if not os.path.exists("killed"):
        pathlib.Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    note(f"told {order}")
"""
_REFUND_PROMISES = """
from celeriac.testing import Sandbox

result.get()
with Sandbox(app) as sandbox:  # it has one slot
    *_, small = [refund.delay(tenant, 8) for tenant in "aaab"]
    assert sandbox.drain()[1].id == small.id
    sandbox.advance("3 days")
    assert not small.ready()
    small.notify("approved", True)
    small.get()
"""


def test_the_example_of_the_home_page_waits_takes_turns_and_pays_once_despite_a_kill(tmp_path: Path):
    _, example = manual.BLOCK.findall((manual.DOCS / "index.md").read_text(encoding="utf-8"))[0]
    definitions, _, calls = example.rpartition("\n\n")
    (tmp_path / "billing.py").write_text(_BILLING)
    (tmp_path / "shop.py").write_text(definitions)
    (tmp_path / "program.py").write_text(f"from shop import app, refund\n{calls}{_REFUND_PROMISES}")
    with _worker("shop", tmp_path):
        _run(["program.py"], tmp_path)
    assert (tmp_path / "ledger").read_text().splitlines() == ["paid 7", "told 7", "paid 8", "told 8"]


def test_the_guides_install_extras_from_a_clone():
    assert not [
        path.name
        for path in ALL_PAGES
        if path.is_relative_to(ROOT / "docs")
        and re.search(r"`celeriac\[|(install|add) ['\"]?celeriac(?![\w-])", path.read_text(encoding="utf-8"))
    ]


@pytest.mark.parametrize("path", manual.PAGES, ids=manual.name_of)
def test_a_marker_says_how_each_example_of_a_page_is_tested(path: Path):
    def has_code(markdown: str) -> bool:
        return any(language in ("python", "console") for language, _ in manual.BLOCK.findall(markdown))

    unmarked, *_ = manual.MARKER.split(path.read_text(encoding="utf-8"))
    assert not has_code(unmarked), "put a marker above the first example; tests/support/manual.py lists them"
    for example in manual.examples_on(path):
        assert example.kind in manual.KINDS
        assert example.kind == "not run" or has_code(example.text), f"{example} has a marker, but nothing to run"


@pytest.mark.parametrize("path", ALL_PAGES, ids=manual.name_of)
def test_the_links_of_a_page_lead_somewhere(path: Path):
    links = [link for link in _LINK.findall(path.read_text(encoding="utf-8")) if "://" not in link[0]]
    targets = [(path.parent / file if file else path, heading) for file, heading in links]
    assert not [target for target in targets if not target[0].exists()]
    assert not [target for target in targets if target[1] and target[1] not in manual.anchors_on(target[0])]
