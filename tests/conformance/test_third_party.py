"""A third party's adapter: installed beside us, found by its entry point, and just as good as ours.

The package is that of `docs/extending/write-a-broker.md`, to the letter; its own tests, in `third_party`, run with ours.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from celeriac._core.model.stores import facts
from support.paths import ROOT
from support.waiting import SCALE, eventually
from support.workers import Worker

pytestmark = pytest.mark.slow

try:
    import tomllib
except ImportError:  # Python 3.10, where pytest brings it
    import tomli as tomllib

PACKAGE = Path(__file__).parent / "third_party"
PAGE = ROOT / "docs/extending/write-a-broker.md"
REFERENCE = ROOT / "docs/extending/write-a-broker.md"

APP = """
import os

from celeriac import Celeriac

app = Celeriac("hello", broker="folder:///" + os.getcwd() + "/folder")


@app.task
def add(x, y):
    return x + y


@app.task
def fail():
    raise ValueError("no")
"""

CALLER = f"""
from hello import add, fail

from celeriac.exceptions import OperationalError

one = add.delay(2, 3)
many = [add.delay(number, number) for number in range(20)]
bad = fail.delay()
within_s = {20 * SCALE}
print(one.get(within_s), sum(each.get(within_s) for each in many), repr(bad.get(within_s, propagate=False)))
"""


@pytest.fixture
def site(tmp_path: Path) -> Path:
    """A folder into which the package is installed, the way pip would, and nothing else."""
    project = tomllib.loads((PACKAGE / "pyproject.toml").read_text())["project"]
    site = tmp_path / "site"
    shutil.copytree(PACKAGE / "celeriac_folder", site / "celeriac_folder", ignore=shutil.ignore_patterns("__pycache__"))
    info = site / f"{project['name'].replace('-', '_')}-{project['version']}.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {project['name']}\nVersion: {project['version']}\n")
    sections = [
        f"[{group}]\n" + "".join(f"{name} = {value}\n" for name, value in entries.items())
        for group, entries in project["entry-points"].items()
    ]
    (info / "entry_points.txt").write_text("\n".join(sections))
    return site


def environment(*folders: Path) -> dict[str, str]:
    sources = (ROOT / "src", ROOT / "conformance" / "src")
    kept = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    return {**kept, "PYTHONPATH": os.pathsep.join(map(str, (*sources, *folders))), "PYTHONWARNINGS": "error"}


def run(program: str, folder: Path, *folders: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", program] if "\n" in program or " " in program else [sys.executable, program],
        cwd=folder,
        env=environment(*folders),
        capture_output=True,
        text=True,
        timeout=60 * SCALE,
        check=False,
    )


@pytest.mark.proof_variants("solo")
@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_an_installed_third_party_adapter_runs_tasks_and_returns_results(pool: str, site: Path, tmp_path: Path):
    (tmp_path / "hello.py").write_text(APP)
    (tmp_path / "caller.py").write_text(CALLER)
    worker = Worker(tmp_path, "-P", pool, "-c", "2", app="hello", environment=environment(site))
    try:
        done = run("caller.py", tmp_path, site)
        assert done.stdout == "5 380 ValueError('no')\n", done.stderr
        assert worker.stop(within_s=30) == 0
    finally:
        worker.kill_all()


@pytest.mark.never_rerun
def test_a_task_of_a_killed_worker_runs_again_on_a_third_party_adapter(site: Path, tmp_path: Path):
    (tmp_path / "hello.py").write_text(
        APP + "\n\n@app.task\ndef once(path):\n    import os, pathlib, time\n    seen = pathlib.Path(path)\n"
        "    if not seen.exists():\n        seen.write_text('1')\n        time.sleep(600)\n    return 'done'\n"
    )
    seen = tmp_path / "seen"
    sent = run(f"from hello import once; print(once.delay({str(seen)!r}).id)", tmp_path, site)
    assert sent.returncode == 0, sent.stderr
    first = Worker(tmp_path, "-c", "1", app="hello", environment=environment(site))
    try:
        eventually(seen.exists, 30)
    finally:
        os.killpg(first.process.pid, signal.SIGKILL)
        first.process.wait(10)
    second = Worker(tmp_path, "-c", "1", app="hello", environment=environment(site))
    try:
        asked = f"from hello import app; print(app.AsyncResult({sent.stdout.strip()!r}).get(timeout={40 * SCALE}))"
        done = run(asked, tmp_path, site)
        assert done.stdout == "done\n", done.stderr
    finally:
        second.stop(within_s=30)


# ---------------------------------------------------------------- what is said when an address cannot be had

OPEN = """
import sys
from celeriac import Celeriac

app = Celeriac("x", broker=sys.argv[1])
try:
    app.send_task("t")
except Exception as exc:
    print(type(exc).__name__, exc)
"""


def refused(url: str, folder: Path, *folders: Path) -> str:
    (folder / "opens.py").write_text(OPEN)
    done = subprocess.run(
        [sys.executable, "opens.py", url],
        cwd=folder,
        env=environment(*folders),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_an_unknown_scheme_error_lists_the_installed_schemes_and_the_entry_point(site: Path, tmp_path: Path):
    said = refused("shelv://user:secret@x", tmp_path, site)
    assert said.startswith("BrokerMisconfigured broker_url: no installed adapter supports shelv://")
    assert "memory://, " in said
    assert ", folder:// (celeriac-folder 1.0)" in said
    assert "entry point celeriac.brokers" in said
    assert "secret" not in said


def test_a_scheme_whose_driver_is_an_extra_names_the_extra(tmp_path: Path):
    found = run(
        "import sys; sys.modules['pymongo'] = None\n"
        "from celeriac.adapters.registry import open_broker_class\n"
        "try:\n    open_broker_class('mongodb://x', {})\nexcept Exception as exc:\n    print(exc)\n",
        tmp_path,
    )
    assert '[mongodb]"' in found.stdout, found.stderr


def test_an_adapter_that_cannot_be_loaded_names_its_distribution(site: Path, tmp_path: Path):
    (site / "celeriac_folder" / "broker.py").write_text("import a_driver_that_is_not_there\n")
    said = refused("folder:////tmp/never", tmp_path, site)
    assert "cannot load celeriac_folder.broker:FolderBroker of celeriac-folder 1.0" in said
    assert "a_driver_that_is_not_there" in said


def test_a_scheme_that_two_distributions_declare_is_refused_with_both(site: Path, tmp_path: Path):
    other = site / "other_folder-2.0.dist-info"
    other.mkdir()
    (other / "METADATA").write_text("Metadata-Version: 2.1\nName: other-folder\nVersion: 2.0\n")
    (other / "entry_points.txt").write_text("[celeriac.brokers]\nfolder = other:Broker\n")
    said = refused("folder:////tmp/never", tmp_path, site)
    assert "celeriac-folder 1.0" in said
    assert "other-folder 2.0" in said


def test_a_third_party_entry_point_cannot_replace_a_built_in_adapter(site: Path, tmp_path: Path):
    other = site / "other-2.0.dist-info"
    other.mkdir()
    (other / "METADATA").write_text("Metadata-Version: 2.1\nName: other\nVersion: 2.0\n")
    (other / "entry_points.txt").write_text("[celeriac.brokers]\nsqlite = other:Broker\n")
    assert refused(f"sqlite:///{tmp_path}/q.db", tmp_path, site) == ""


# ---------------------------------------------------------------- the page

FILES = [
    "pyproject.toml",
    "celeriac_folder/store.py",
    "celeriac_folder/broker.py",
    "celeriac_folder/backend.py",
    "test_folder.py",
    "conftest.py",
]


def test_the_code_on_the_page_is_the_package():
    blocks = re.findall(
        r"^```(?:python|toml)\n# celeriac-folder/(\S+)\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL
    )
    linked = re.findall(r"third_party/(\S+\.py)\)", PAGE.read_text())
    assert sorted([*dict(blocks), *linked]) == sorted(FILES)
    for name, text in blocks:
        assert text == (PACKAGE / name).read_text(), f"{name} on the page and in the package differ"


def test_the_package_imports_only_the_modules_that_the_page_names():
    for path in (PACKAGE / "celeriac_folder").glob("*.py"):
        imported = re.findall(r"^from (celeriac\.\S+) import", path.read_text(), re.MULTILINE)
        assert set(imported) <= {"celeriac.adapters.api", "celeriac.exceptions"}, f"{path.name}: {imported}"


def test_the_page_has_a_row_for_each_fact():
    rows = re.findall(r"^\| `(\w+)` \|", REFERENCE.read_text(), re.MULTILINE)
    assert set(facts.BrokerFacts.__struct_fields__) - {"name"} <= set(rows)
