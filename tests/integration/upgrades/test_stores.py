"""Each folder here has the stores that a released version left with work in flight. This version must finish them.

For a release, copy the latest folder's app into a folder with the new number, add its new kinds of work, and run
``CELERIAC_WRITE_STORES=1 pytest -m proof tests/integration/upgrades``.
"""

from __future__ import annotations

import os
import time
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from celeriac import __version__
from integration.upgrades import dumps
from support.databases import clean_url
from support.paths import SOURCE
from support.processes import run_python
from support.reruns import never_rerun
from support.waiting import WAIT_S, eventually
from support.workers import Site

HERE = Path(__file__).parent
VERSIONS = sorted(app.parent.name for app in HERE.glob("*/stored_shop.py"))
STORES = {
    "sqlite": ("sqlite.sql", dumps.dump_sqlite, dumps.load_sqlite),
    "postgres": ("postgresql.sql", dumps.dump_postgres, dumps.load_postgres),
    "redis": ("redis.jsonl", dumps.dump_redis, dumps.load_redis),
}
WORKER = ("-c", "1", "-Q", "celery,held", "-n", "worker@shop")


def clean_store(request, store, folder):
    return request.getfixturevalue("redis_url") if store == "redis" else clean_url(request, store, folder)


def call(site: Site, function: str) -> None:
    """Run a function of the app in a process of its own."""
    code = f"import stored_shop; stored_shop.{function}()"
    done = run_python(["-c", code], cwd=site.folder, env=os.environ | site.environment)
    assert done.returncode == 0, done.stderr + site.logs()


def finish(version: str, folder: Path, url: str) -> None:
    with closing(Site(folder, HERE / version / "stored_shop.py", url)) as site:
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


def test_this_version_has_its_stores():
    assert __version__ in VERSIONS


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("version", VERSIONS)
def test_the_work_in_a_store_of_a_released_version_is_finished(version, store, request, tmp_path):
    name, _, load = STORES[store]
    url = clean_store(request, store, tmp_path)
    load(url, (HERE / version / name).read_text())
    finish(version, tmp_path, url)


@pytest.mark.proof
@pytest.mark.parametrize("store", STORES)
def test_this_version_leaves_work_of_every_kind_in_a_store(store, request, tmp_path):
    name, dump, _ = STORES[store]
    url = clean_store(request, store, tmp_path)
    app = HERE / __version__ / "stored_shop.py"
    with (
        TemporaryDirectory(prefix="shop-") as folder,
        closing(Site(Path(folder), app, url, environment={"RECORDING": "1"})) as site,
    ):
        Path(folder, "celeriac").symlink_to(SOURCE / "celeriac")  # stored tracebacks then name only this folder
        site.start_worker(*WORKER, new_interpreter=True)
        call(site, "send_work")
    text = dump(url)
    time.sleep(1)  # until the call named "expired" has expired
    finish(__version__, tmp_path, url)
    if "CELERIAC_WRITE_STORES" in os.environ:
        (HERE / __version__ / name).write_text(text)
