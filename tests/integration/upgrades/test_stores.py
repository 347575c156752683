"""Stores with work in flight. This version must finish its own, and those that each version has left in a folder here.

Add each new kind of work to ``stored_shop.py``. This command writes the folder of the current version, with its stores,
the shape of its tables and a copy of the app::

    CELERIAC_WRITE_STORES=1 pytest -m "proof or not proof" tests/integration/upgrades -k leaves

A development version may be recorded again whenever its formats change. A release is recorded once: set the version,
delete the folder of the development version, and run the command. Then do the same for the next development version,
but keep the release's folder.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import time
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import redis

from celeriac import __version__
from celeriac._core.model.stores.state_keys import KEY_FAMILIES
from integration.upgrades import dumps, shapes
from support.databases import clean_url
from support.paths import SOURCE
from support.processes import run_python
from support.reruns import never_rerun
from support.waiting import WAIT_S, eventually
from support.workers import Site

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent
APP = HERE / "stored_shop.py"
TABLES = "tables.json"
VERSIONS = sorted(app.parent.name for app in HERE.glob(f"*/{APP.name}"))
STORES = {
    "sqlite": ("sqlite.sql", dumps.dump_sqlite, dumps.load_sqlite),
    "postgres": ("postgresql.sql", dumps.dump_postgres, dumps.load_postgres),
    "redis": ("redis.jsonl", dumps.dump_redis, dumps.load_redis),
}
WORKER = ("-c", "1", "-Q", "celery,held", "-n", "worker@shop")


def clean_store(request, store, folder):
    """Return the URL of an empty store. A second call may empty the store of the first."""
    if store != "redis":
        return clean_url(request, store, folder)
    url = request.getfixturevalue("redis_url")
    with redis.Redis.from_url(url) as client:
        client.flushdb()
    return url


def call(site: Site, function: str) -> None:
    """Run a function of the app in a process of its own."""
    code = f"import stored_shop; stored_shop.{function}()"
    done = run_python(["-c", code], cwd=site.folder, env=os.environ | site.environment)
    assert done.returncode == 0, done.stderr + site.logs()


def finish(app: Path, folder: Path, url: str) -> None:
    with closing(Site(folder, app, url)) as site:
        site.start_worker(*WORKER)
        call(site, "release_work")
        expected = site.lines("expected")
        eventually(lambda: set(site.lines("effects")) >= set(expected), 2 * WAIT_S)
        site.app.send_task("note", ["last"], queue="held").get(WAIT_S)
        assert site.worker.stop() == 0
        effects = site.lines("effects")
        bookings = [name for name in effects if name.startswith("booking")]
        with never_rerun():
            assert sorted(effects) == sorted([*expected, "last"])
            assert bookings == sorted(bookings)


def record(name: str, text: str) -> None:
    """Write a store to the folder of this version, together with the app and the shape of the tables."""
    folder = HERE / __version__
    is_released = ".dev" not in __version__ and (folder / name).exists()
    assert not is_released, f"{__version__} is recorded already; set the next development version"

    folder.mkdir(exist_ok=True)
    shutil.copy(APP, folder)
    (folder / TABLES).write_text(json.dumps(shapes.of_components(), indent=1) + "\n")
    (folder / name).write_text(text)


def test_this_version_has_its_stores():
    assert __version__ in VERSIONS


@pytest.mark.parametrize("version", VERSIONS)
def test_tables_change_only_together_with_their_schema_version(version):
    """If this fails for a release, add an `Upgrade` or a `SqliteMigration`. A development version may be recorded again."""
    current = shapes.of_components()
    for name, recorded in json.loads((HERE / version / TABLES).read_text()).items():
        assert current[name]["version"] >= recorded["version"]
        if current[name]["version"] == recorded["version"]:
            assert current[name]["shape"] == recorded["shape"], f"the {name} tables have changed since {version}"


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("version", VERSIONS)
def test_the_work_in_a_store_of_a_recorded_version_is_finished(version, store, request, tmp_path):
    name, _, load = STORES[store]
    url = clean_store(request, store, tmp_path)
    load(url, (HERE / version / name).read_text())
    finish(HERE / version / APP.name, tmp_path, url)


@pytest.mark.parametrize(
    "store", [store if store == "sqlite" else pytest.param(store, marks=pytest.mark.proof) for store in STORES]
)
def test_this_version_leaves_work_of_every_kind_in_a_store_and_finishes_it_from_a_dump(store, request, tmp_path):
    name, dump, load = STORES[store]
    with TemporaryDirectory(prefix="shop-") as folder:
        url = clean_store(request, store, Path(folder))
        with closing(Site(Path(folder), APP, url, environment={"RECORDING": "1"})) as site:
            Path(folder, "celeriac").symlink_to(SOURCE / "celeriac")  # stored tracebacks then name only this folder
            site.start_worker(*WORKER, new_interpreter=True)
            call(site, "send_work")
        text = dump(url)
    if store == "sqlite":
        keys = re.findall(r"""INSERT INTO "kv" VALUES\('([^']*)""", text)
        assert keys
        assert not [key for key in keys if not key.startswith(tuple(KEY_FAMILIES))]
    url = clean_store(request, store, tmp_path)
    load(url, text)
    time.sleep(1)  # until the call named "expired" has expired
    finish(APP, tmp_path, url)
    if "CELERIAC_WRITE_STORES" in os.environ:
        record(name, text)
