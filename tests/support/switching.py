"""One deployment with both Celery and the compatibility package, and the checks of a switch between them."""

from __future__ import annotations

import json
import os
import shutil
import signal
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import sqlalchemy as sa

from support.paths import APPS
from support.processes import run_python
from support.reruns import never_rerun
from support.waiting import WAIT_S, eventually
from support.workers import Worker, lines

CELERY = "celery"
SHIM = "shim"
_BACKENDS = {"redis": "{url}", "subclass": "own_backend:Backend+{url}", "db+": "db+{url}", "django-db": "django-db"}
_OWN_BACKEND = "from celery.backends.redis import RedisBackend\nclass Backend(RedisBackend): pass\n"


class Effect(NamedTuple):
    """What a task has noted."""

    name: str
    value: Any
    library: str


class Deployment:
    """A folder with `switch_jobs`, and its workers.

    Args:
        pythons: The interpreter of each library.
        results: A key of `_BACKENDS`.
        store_url: The URL of their Redis or database.
    """

    def __init__(self, folder: Path, pythons: Mapping[str, Path], broker: str, results: str, store_url: str) -> None:
        shutil.copy(APPS / "switch_jobs.py", folder)
        (folder / "own_backend.py").write_text(_OWN_BACKEND)
        (folder / "effects").touch()
        self.folder = folder
        self.broker = broker
        self._pythons = pythons
        self._workers: list[Worker] = []
        self._environment = {
            "CELERY_BROKER_URL": broker,
            "CELERY_RESULT_BACKEND": _BACKENDS[results].format(url=store_url),
            "WAIT_S": str(WAIT_S),
        }
        if results == "django-db":
            (folder / "site_settings.py").write_text(_django_settings(store_url))
            self._environment["DJANGO_SETTINGS_MODULE"] = "site_settings"
        self.call(CELERY, "create_tables")

    def run(self, library: str, *arguments: str) -> str:
        """Run the library's Python, and return its output."""
        environment = os.environ | self._environment | {"LIBRARY": library}
        done = run_python(arguments, cwd=self.folder, env=environment, python=self._pythons[library])
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def call(self, library: str, function: str, *arguments: Any) -> Any:
        """Call a function of the app in a client."""
        return json.loads(self.run(library, "switch_jobs.py", function, *map(json.dumps, arguments)))

    def start_worker(self, library: str, *options: str) -> Worker:
        """Start a worker for the common queue and that of its library, without waiting for it."""
        worker = Worker(
            self.folder,
            *("-c", "2", "-n", f"{library}@test", "-Q", f"both,only-{library}", *options),
            environment=self._environment | {"LIBRARY": library},
            program=("-m", "celery", "-A", "switch_jobs"),
            python=self._pythons[library],
            log_name=library,
        )
        self._workers.append(worker)
        return worker

    def effects(self) -> list[Effect]:
        """Return the effects so far."""
        return [Effect(*json.loads(line)) for line in lines(self.folder / "effects")]

    def await_effects(self, names: Iterable[str], within_s: float = 30) -> None:
        """Wait until each of these effects has happened."""

        def missing() -> set[str]:
            return set(names) - {effect.name for effect in self.effects()}

        try:
            eventually(lambda: not missing(), within_s)
        except pytest.fail.Exception:
            logs = "\n".join(worker.output()[-2000:] for worker in self._workers)
            pytest.fail(f"missing effects: {sorted(missing())}\n{logs}")

    def finish(self, expected: Mapping[str, Any], within_s: float = 30) -> None:
        """Check that exactly these effects happen, each once and with its value, and stop the workers."""
        self.await_effects(expected, within_s)
        for worker in self._workers:
            if worker.process.poll() is None:
                assert worker.stop() == 0, worker.output()
        with never_rerun():
            assert sorted(effect.name for effect in self.effects()) == sorted(expected)
            assert {effect.name: effect.value for effect in self.effects()} == expected

    def close(self) -> None:
        """Kill the workers."""
        for worker in self._workers:
            worker.kill_all()


def _django_settings(database: str) -> str:
    url = sa.make_url(database)
    options = {"timeout": WAIT_S, "transaction_mode": "IMMEDIATE"}  # or Celery's workers fail to count side by side
    connection = {"ENGINE": "django.db.backends.sqlite3", "NAME": url.database, "OPTIONS": options}
    if url.host:
        connection = {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": url.database,
            "HOST": url.host,
            "PORT": url.port,
            "USER": url.username,
            "PASSWORD": url.password,
        }
    return f"SECRET_KEY = 'x'\nINSTALLED_APPS = ['django_celery_results']\nDATABASES = {{'default': {connection!r}}}\n"


def check_switch(deployment: Deployment, old: str, new: str, delay_s: int) -> None:
    """Replace the worker as the migration guide says, while each kind of work waits; the timed kinds for `delay_s`."""
    before = {"running began": None, "chain begun": 1, "half done 0": 0, "attempt 0": None, "limited 0": None}
    after = {
        "running ended": None,
        "countdown": None,
        "attempt 1": None,
        "chain ended": 1,
        "half done 1": 1,
        "half done body": [0, 1],
        "not begun 0": 0,
        "not begun 1": 1,
        "not begun body": [0, 1],
        **{f"limited {number}": None for number in range(1, delay_s)},
    }
    old_worker = deployment.start_worker(old).ready()
    deployment.call(old, "send_waiting_work", delay_s)
    deployment.await_effects(before)

    deployment.start_worker(new).ready()
    old_worker.process.send_signal(signal.SIGTERM)
    eventually(lambda: "warm shutdown" in old_worker.output().lower())
    (deployment.folder / "running.go").touch()
    assert old_worker.process.wait(WAIT_S) == 0, old_worker.output()
    if new == CELERY and deployment.broker.startswith("redis"):
        deployment.run(SHIM, "-m", "celeriac", "-A", "switch_jobs", "queues", "hand-back", "--yes")

    deployment.finish(before | after, within_s=30 + delay_s)


def check_mixed_chords(deployment: Deployment, routes: Sequence[tuple[str, ...]]) -> None:
    """Run the chords of both clients on each pair of workers, and then kill our tasks between their count and their commit."""
    for library in (CELERY, SHIM):
        deployment.start_worker(library, "--without-mingle")
    expected = deployment.call(CELERY, "send_chords", routes)
    expected |= deployment.call(SHIM, "send_chords", routes)
    expected |= deployment.call(SHIM, "send_special_chords")
    deployment.await_effects(expected)

    kills = deployment.folder / "kills"
    kills.mkdir()
    for library in (CELERY, SHIM):
        expected |= deployment.call(library, "send_chord_to_kill")
    deployment.finish(expected)
    assert len(list(kills.iterdir())) >= 6
