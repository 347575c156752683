"""The tests that every broker and result store passes. A test module describes its system and calls `tests_of`.

CONTRIBUTING.md has the recipe.
"""

from __future__ import annotations

import importlib.util
import json
import os
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

import pytest

from celeriac import Celeriac, chord, group
from celeriac._core.model.ports import StateBackend
from celeriac._settings.adapters import make_backend, make_broker
from celeriac.adapters.registry import load_broker_class
from celeriac.adapters.table import backend_row, broker_row
from celeriac.exceptions import ChordError, OperationalError, TaskRevokedError
from celeriac.result import GroupResult
from celeriac_conformance.backend_suite import BackendSuite
from celeriac_conformance.broker_suite import BrokerSuite
from celeriac_conformance.bus_suite import BusSuite
from celeriac_conformance.chord_suite import ChordSuite
from celeriac_conformance.fault_suite import PartialPublishTests
from celeriac_conformance.kv_suite import KvSuite
from support.processes import run_python
from support.servers import catalog
from support.servers.ports import free_port
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Site, Worker

HERE = Path(__file__).parent
ROOT = HERE.parents[1]


@dataclass(frozen=True)
class Place:
    """What a fresh store is made from."""

    folder: Path
    port: int
    """The server's port on 127.0.0.1."""
    name: str = field(default_factory=lambda: f"t{uuid.uuid4().hex[:12]}")
    """A unique name of letters and digits, for a database, bucket or prefix."""


@dataclass(frozen=True)
class System:
    title: str
    role: Literal["broker", "store"]
    settings: Callable[[Place], dict[str, Any]]
    """Returns the Celery settings, as JSON values, for a fresh store. It must not need the server."""
    server: str = ""
    """A module of `support.servers.catalog`; empty if there is no server."""
    driver: str = ""
    """The module without which the tests are skipped."""
    prepare: Callable[[Place], object] = lambda place: None
    """Creates what the adapter, or Celery, expects to exist, such as a bucket."""
    no_celery: str = ""
    """Why real Celery cannot be tested on this system; empty if it can."""
    celery_environment: Callable[[dict[str, Any]], dict[str, str]] = lambda settings: {}
    """Returns further environment variables for the processes of real Celery, given the settings."""
    skips: Mapping[str, str] = field(default_factory=dict)
    """By part of a test's name, why it cannot pass on this server."""
    tested_on: str = ""
    """Overrides the server's description in the documentation."""

    def has_driver(self) -> bool:
        try:
            return not self.driver or importlib.util.find_spec(self.driver) is not None
        except ModuleNotFoundError:
            return False

    def require(self) -> None:
        """Skip the test without the driver or the server."""
        if not self.has_driver():
            pytest.skip(f"{self.driver} is not installed; `make test-adapters` runs this test")
        if self.server and not catalog.is_installed(self.server):
            pytest.skip(f"{self.server} is not installed; run scripts/servers install {self.server}")

    def fresh(self, folder: Path) -> dict[str, Any]:
        """Return the settings for a new, empty store. Skips the test as `require` does."""
        self.require()
        place = Place(folder, catalog.port_of(self.server) if self.server else 0)
        self.prepare(place)
        return self.settings(place)

    def adapter(self, settings: Mapping[str, Any]) -> Any:
        """Return the unopened adapter for these settings."""
        app = Celeriac("adapter", set_as_current=False)
        app.conf.update(settings)
        return (make_broker if self.role == "broker" else make_backend)(app.conf)


def tests_of(system: System) -> dict[str, Any]:
    """Return the test classes of a system, to be added to the globals of its test module."""
    if system.role == "broker":
        suites = {"Broker": BrokerSuite, "Bus": BusSuite}
    else:
        suites = {"Backend": BackendSuite, "Kv": KvSuite, "Chords": ChordSuite}
    bases = {name: (Conformance, suite) for name, suite in suites.items()}
    bases["EndToEnd"] = (BrokerEndToEnd if system.role == "broker" else StoreEndToEnd,)
    return {f"Test{name}": type(f"Test{name}", each, {"system": system}) for name, each in bases.items()}


class SystemTests:
    system: System

    def setup_method(self, method):
        for part, reason in self.system.skips.items():
            if part in f"{type(self).__name__}::{method.__name__}":
                pytest.skip(f"{self.system.title}: {reason}")


class Conformance(SystemTests):
    """Connects a shipped suite to a system."""

    shared = True
    histories = 3
    size_percent = int(os.environ.get("CELERIAC_TEST_SIZE_PERCENT", "10"))

    def new_url(self, folder):
        settings = self.system.fresh(folder)
        if self.system.role == "broker":
            url, options = settings["broker_url"], dict(settings.get("broker_transport_options", {}))
            row = broker_row(url)
            if load_broker_class(url).needs_state:
                options["state"] = settings.get("state_backend") or (folder / "state").as_uri()
        else:
            url, options = settings["result_backend"], dict(settings.get("result_backend_transport_options", {}))
            row = backend_row(url)
        module, _, name = row.path.partition(":")
        type(self).adapter = getattr(importlib.import_module(f"celeriac.adapters.{module}"), name)
        known = vars(self).setdefault("_options", {})
        if url in known:  # stores that differ only in their options
            url = f"{url}#{len(known)}"
        known[url] = options | {name: settings[name] for name in row.settings if name in settings}
        return url

    def setup_method(self, method):
        super().setup_method(method)
        # These tests would skip themselves, but only after creating a store, which costs more than most tests.
        level = method.__qualname__.partition(".")[0]
        if level.endswith("CostTests"):
            pytest.skip(f"{self.system.title}: has no probe that counts round trips")
        if self.system.role == "store" and self.system.has_driver():
            self._skip_missing_protocols(level)
        super(SystemTests, self).setup_method()

    def _skip_missing_protocols(self, level: str) -> None:
        backend = self.system.adapter(self.system.settings(Place(Path("/data"), 1)))
        if level in ("BackendWaitTests", "BackendWatchTests") and backend.waits is None:
            pytest.skip(f"{self.system.title} cannot wait")
        if isinstance(self, ChordSuite) and not isinstance(backend, StateBackend):
            pytest.skip("the suite is for counted chords, and this store polls them")

    def options_for(self, url):
        return self._options.get(url, {})


class PartialPublish(Conformance, PartialPublishTests):
    """For a broker whose only server is the one in its URL, so that a proxy can stand in between."""

    long_batch = 100

    def options_for(self, url):
        return super().options_for(self.url)


def celery_python() -> Path:
    name = "adapters-celery" if Path(sys.prefix).name == "adapters" else "celery"
    folders = [ROOT / ".venvs" / name, *filter(None, [os.environ.get("CELERIAC_CELERY_VENV")])]
    found = [path for folder in folders if (path := Path(folder) / "bin/python").exists()]
    return found[0] if found else pytest.skip("real Celery is not installed; run `make peers`")


class AdapterSite(Site):
    """A folder with the app of `jobs`, a client, and workers of both libraries."""

    def __init__(self, folder: Path, settings: dict[str, Any], stack: ExitStack) -> None:
        super().__init__(folder, HERE / "jobs.py", client=Celeriac("client", set_as_current=False))
        self.settings = settings
        self.celery_environment: dict[str, str] = {}
        (folder / "settings.json").write_text(json.dumps(settings))
        self.app.conf.update(settings)
        stack.callback(self.close)

    def task(self, name: str, *args: Any) -> Any:
        return self.app.signature(f"jobs.{name}", args)

    def steps(self) -> list[str]:
        """Return the starts and ends that the task `step` has noted."""
        path = self.folder / "steps"
        return path.read_text().split() if path.exists() else []

    def _environment(self, library: str) -> dict[str, str]:
        return {"LIBRARY": library, **(self.celery_environment if library == "celery" else {})}

    def begin(self, library: str = "celeriac", *options: str, **keywords: Any) -> Worker:
        """Start a worker of either library without waiting for it."""
        python, defaults = sys.executable, ["-c", "2", "-n", f"w{time.monotonic_ns()}"]
        if library == "celery":
            python, defaults = celery_python(), ["-P", "solo", "--without-mingle", "--without-gossip"]
        return self.start_worker(
            *(options or defaults),
            is_awaited=False,
            environment=self._environment(library),
            program=("-m", library, "-A", "jobs"),
            python=python,
            log_name=f"{library}-{time.monotonic_ns()}",
            **keywords,
        )

    def celery(self, code: str) -> Any:
        """Evaluate an expression in a client of real Celery, and return its value."""
        program = f"import json; from celery import *; from jobs import *; print(json.dumps({code}))"
        environment = os.environ | self._environment("celery")
        done = run_python(["-c", program], cwd=self.folder, env=environment, python=celery_python())
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout.splitlines()[-1])


@contextmanager
def staged(folder: Path, **settings: Any) -> Iterator[AdapterSite]:
    """Yield a stage on these settings, with the results and the state in files unless they say otherwise."""
    (folder / "results").mkdir(exist_ok=True)
    defaults = {"result_backend": (folder / "results").as_uri(), "state_backend": (folder / "state").as_uri()}
    with ExitStack() as stack:
        yield AdapterSite(folder, {**defaults, "worker_lease_s": 4, **settings}, stack)


class EndToEnd(SystemTests):
    """Tests with real workers. The file system takes the role that is not under test."""

    def stage(self, folder: Path, **more: Any) -> AbstractContextManager[AdapterSite]:
        for name in ("queues", "store"):
            (folder / name).mkdir()
        settings = self.system.fresh(folder / "store")
        if self.system.role == "store":
            folders = dict.fromkeys(("data_folder_in", "data_folder_out"), str(folder / "queues"))
            if "broker_url" not in settings:
                settings = {"broker_url": "filesystem://", "broker_transport_options": folders, **settings}
            more = {"state_backend": None, **more}
        return staged(folder, **settings | more)

    @pytest.fixture
    def running(self, tmp_path):
        # This is often the first use of a server, which then still has to load much of its code.
        with self.stage(tmp_path, broker_connection_timeout=4 * SCALE) as stage:
            yield stage

    @pytest.fixture
    def mixed(self, tmp_path):
        if self.system.no_celery:
            pytest.skip(f"{self.system.title}: {self.system.no_celery}")
        with self.stage(tmp_path, worker_enable_remote_control=False) as stage:
            stage.celery_environment = self.system.celery_environment(stage.settings)
            yield stage

    def kill_during_a_chord(self, stage: AdapterSite) -> None:
        first = stage.begin()
        header = [stage.task("add", 1, 2), stage.task("wait_for", "gate") | stage.task("add", 0, 4).set(immutable=True)]
        result = chord(header, stage.task("total"), app=stage.app).delay()
        starts = stage.folder / "gate.starts"
        eventually(lambda: starts.exists() and starts.read_text(), 30)
        first.kill_all()
        (stage.folder / "gate").touch()
        stage.begin()
        assert result.get(WAIT_S) == 7
        assert len(starts.read_text().split()) >= 2

    def test_a_server_that_is_down_gives_a_typed_error(self, tmp_path):
        if not (self.system.server and self.system.has_driver()):
            pytest.skip("needs a system with a server, and its driver")
        adapter = self.system.adapter(self.system.settings(Place(tmp_path, free_port())))
        with pytest.raises(OperationalError):
            adapter.open()
            adapter.take(["q"], 1, 0.0) if self.system.role == "broker" else adapter.read(["a"])
        adapter.close()


class BrokerEndToEnd(EndToEnd):
    @pytest.mark.never_rerun
    def test_a_killed_worker_loses_nothing_and_its_successor_obeys_delays_and_remote_control(self, running):
        app = running.app
        revoked = running.task("touch", "revoked").delay()
        revoked.revoke()
        self.kill_during_a_chord(running)
        with pytest.raises(TaskRevokedError):
            revoked.get(WAIT_S)
        assert not (running.folder / "revoked").exists()
        sent_at = time.time()
        assert running.task("now").apply_async(countdown=1.5).get(WAIT_S) >= sent_at + 1.5
        assert app.control.ping(timeout=WAIT_S, limit=1)

    @pytest.mark.proof  # workers look for parked messages only twice a minute
    def test_an_unfit_call_is_parked_and_fails_after_its_time(self, tmp_path):
        with self.stage(tmp_path, task_unfit_wait_s=10) as stage:
            stage.begin()
            with pytest.raises(TypeError, match="task_unfit_wait_s"):
                stage.task("add", 1, 2, 3).delay().get(60 + WAIT_S)

    @pytest.mark.never_rerun
    def test_a_failed_task_is_kept_in_the_state_store_and_runs_again(self, tmp_path):
        with self.stage(tmp_path, state_backend=f"sqlite:///{tmp_path}/state.db", task_keep_failures=True) as stage:
            if not stage.app._celeriac.make_broker().needs_state:
                pytest.skip(f"{self.system.title} uses no state store")
            result = stage.task("touch", "missing/file").delay()
            stage.begin()
            with pytest.raises(FileNotFoundError):
                result.get(WAIT_S)
            (stage.folder / "missing").mkdir()
            assert stage.app.operations.failures.retry(result.id).count == 1
            result.get(WAIT_S)
            assert not stage.app.operations.failures.groups().groups

    @pytest.mark.never_rerun
    def test_a_queue_is_listed_once_and_under_the_name_that_the_app_uses(self, tmp_path):
        with self.stage(tmp_path, task_routes={"jobs.add": {"queue": "Shop.mail"}}) as stage:
            stage.task("add", 1, 2).delay()
            listed = stage.app.operations.queues.list(configured=True)
        assert [each.queue for each in listed] == ["Shop.mail", "celery"]

    def test_a_celery_client_reaches_our_worker(self, mixed):
        mixed.begin()
        assert mixed.celery(f"(add.s(1, 2) | add.s(4)).delay().get({WAIT_S}, interval=0.05)") == 7

    def test_our_client_reaches_a_celery_worker(self, mixed):
        result = (mixed.task("add", 1, 2) | mixed.task("add", 4)).delay()
        mixed.begin("celery")
        assert result.get(WAIT_S) == 7


class StoreEndToEnd(EndToEnd):
    @pytest.mark.never_rerun
    def test_a_killed_worker_loses_nothing_and_its_successor_stores_failures_groups_and_chords(self, running):
        app, add = running.app, lambda x: running.task("add", x, x)
        self.kill_during_a_chord(running)
        with pytest.raises(ValueError, match="as requested"):
            running.task("fail").delay().get(WAIT_S)
        sent = group([add(1), add(2)], app=app).delay()
        sent.save()
        assert GroupResult.restore(sent.id, app=app).get(WAIT_S) == [2, 4]
        nested = [add(1), add(2) | group([running.task("add", 1), running.task("add", 2)], app=app), add(3)]
        assert chord(nested, running.task("total"), app=app).delay().get(WAIT_S) == 19
        with pytest.raises((ChordError, ValueError), match="as requested"):
            chord([add(1), running.task("fail")], running.task("total"), app=app).delay().get(WAIT_S)
        limit = make_backend(app.conf).facts.value_bytes_max
        if limit is not None and limit < 1 << 25:
            with pytest.raises(OperationalError, match="bytes"):
                running.task("sized", limit).delay().get(WAIT_S)

    def test_chords_complete_whose_results_come_before_their_size_and_never_expire(self, tmp_path):
        with self.stage(tmp_path, result_expires=None) as stage:
            stage.begin()
            self.generate_a_header(stage)
            self.repeat_a_task_after_a_late_size(stage)

    def generate_a_header(self, stage: AdapterSite) -> None:
        """The header turns out to be nested only after its first task has been counted."""
        app = stage.app

        def header() -> Iterator[Any]:
            yield stage.task("add", 1, 1).set(task_id="first")
            yield stage.task("add", 2, 2) | group([stage.task("add", 1), stage.task("add", 2)], app=app)
            app.AsyncResult("first").get(WAIT_S)
            yield stage.task("add", 3, 3)

        assert chord(header(), stage.task("add", []), app=app).delay().get(WAIT_S) == [2, [5, 6], 6]

    def repeat_a_task_after_a_late_size(self, stage: AdapterSite) -> None:
        """The whole header runs before the store has the size. Only the task that ended first then runs again."""
        app, gate = stage.app, stage.folder / "door"
        header = [stage.task("add", 1, 2).set(task_id="early"), stage.task("wait_for", "door").set(task_id="late")]
        workflow = chord(header, stage.task("add", []), app=app)
        result = workflow.freeze()
        with closing(Celeriac("elsewhere", set_as_current=False)) as elsewhere:
            broker = {name: value for name, value in stage.settings.items() if name.startswith("broker_")}
            elsewhere.conf.update(broker, result_backend=(stage.folder / "results").as_uri())
            elsewhere.signature(dict(workflow)).delay()
        app.AsyncResult("early").get(WAIT_S)
        gate.touch()
        app.AsyncResult("late").get(WAIT_S)
        gate.unlink()
        assert not result.ready()
        assert workflow.delay().get(WAIT_S) == [3, "door"]

    def test_a_celery_client_reads_our_results_and_we_run_its_chord(self, mixed):
        assert mixed.app.AsyncResult("none").state == "PENDING"  # creates tables, which a Celery client may expect
        mixed.begin()
        code = f"chord([add.s(1, 2), add.s(3, 4)], total.s()).delay().get({WAIT_S}, interval=0.05)"
        assert mixed.celery(code) == 10

    def test_we_read_the_results_of_a_celery_worker(self, mixed):
        good, bad = mixed.task("add", 1, 2).delay(), mixed.task("fail").delay()
        mixed.begin("celery")
        assert good.get(WAIT_S) == 3
        with pytest.raises(ValueError, match="as requested"):
            bad.get(WAIT_S)


def run_chaos(url: str, *options: str, **environment: str) -> None:
    """Run ``celeriac chaos`` with three workers on a broker, and check that it passes."""
    command = [
        sys.executable,
        "-m",
        "celeriac",
        "-b",
        url,
        "chaos",
        "--workers",
        "3",
        "--seed",
        "1",
        "--json",
        *options,
    ]
    done = subprocess.run(
        command, env=os.environ | environment, capture_output=True, text=True, timeout=600, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    print(done.stdout)
    assert json.loads(done.stdout)["lost"] == 0


def documented_row(system: System) -> str:
    """Return the system's row in the tables of docs/stores/other-systems.md, from the facts that it declares."""
    settings = system.settings(Place(Path("/data"), 1))
    adapter = system.adapter({"state_backend": "file:///state", **settings})
    facts, url = adapter.facts, settings["broker_url" if system.role == "broker" else "result_backend"]
    row = (broker_row if system.role == "broker" else backend_row)(url)
    survives = {"none": "nothing", "process": "process crash", "power": "power loss", "replicas": "machine loss"}
    cells = [system.title, f"`{url.partition(':')[0]}://`", f"`{row.extra}`" if row.extra else "none"]
    cells.append(survives[facts.durability])
    if system.role == "broker":
        limit = facts.body_bytes_max
        cells += [facts.lease, "yes" if facts.ordered else "no", str(facts.priorities), facts.lanes]
    else:
        limit, is_atomic = facts.value_bytes_max, isinstance(adapter, StateBackend)
        cells += ["automatic" if facts.expires else "by cleanup", "yes" if is_atomic else "no"]
    server = catalog.server(system.server) if system.server else None
    cells.append("none" if limit is None else f"{limit // 1024:,} KiB")
    cells.append(system.tested_on or (f"{server.kind} ({server.title})" if server else "no server needed"))
    cells.append("no" if system.no_celery else "yes")
    return f"| {' | '.join(cells)} |"
