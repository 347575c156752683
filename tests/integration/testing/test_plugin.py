"""The pytest plugin in suites of its users: pytest in a process of its own."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.paths import ROOT
from support.waiting import SCALE

pytestmark = pytest.mark.slow


def run_pytest(folder: Path, plugin: str = "celeriac.contrib.pytest") -> str:
    """Named, the plugin is there in an environment that was installed before it was; and no others cost time."""
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-W", "error", "-p", plugin],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(ROOT / "src"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=50 * SCALE,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_celerys_pytest_fixtures_behave_as_in_celery(tmp_path: Path):
    (tmp_path / "conftest.py").write_text("""
import pytest

@pytest.fixture(scope="session")
def celery_config():
    return {"result_extended": True, "task_default_queue": "mine"}

@pytest.fixture(scope="session")
def celery_parameters():
    return {"strict_typing": False}

@pytest.fixture(scope="session")
def celery_includes():
    return ["included"]

@pytest.fixture(scope="session")
def celery_worker_parameters():
    return {"queues": ("mine", "other")}
""")
    (tmp_path / "included.py").write_text("""
from celeriac import shared_task

@shared_task
def mul(x, y):
    return x * y
""")
    (tmp_path / "test_it.py").write_text("""
import pytest
from celeriac import current_app

def test_config(celery_app):
    assert celery_app.conf.result_extended and not celery_app.strict_typing
    assert current_app.main == celery_app.main

@pytest.mark.celery(result_extended=False)
def test_marker(celery_app):
    assert not celery_app.conf.result_extended
    assert celery_app.conf.task_default_queue == "mine"

def test_worker(celery_app, celery_worker):
    from included import mul

    @celery_app.task(queue="other")
    def add(x, y):
        return x + y

    celery_worker.reload()
    assert mul.delay(4, 4).get(timeout=40) == 16
    assert add.delay(4, 4).get(timeout=40) == 8

def test_session_worker(celery_session_app, celery_session_worker):
    assert celery_session_app.tasks["included.mul"].delay(2, 3).get(timeout=40) == 6
""")
    assert "4 passed" in run_pytest(tmp_path)


def test_the_app_trap_raises_on_use_of_the_current_app(tmp_path: Path):
    (tmp_path / "test_trap.py").write_text("""
import pytest
from celeriac import current_app

@pytest.fixture(scope="session")
def use_celery_app_trap():
    return True

def test_trapped(celery_app):
    with pytest.raises(RuntimeError, match="current app"):
        current_app.conf

def test_allowed(celery_app, depends_on_current_app):
    assert current_app.conf is celery_app.conf
""")
    assert "2 passed" in run_pytest(tmp_path)


def test_a_suite_whose_workers_run_outside_starts_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("NO_WORKER", "1")
    (tmp_path / "test_it.py").write_text("""
def test_none(celery_app, celery_worker, celery_session_worker):
    assert (celery_worker, celery_session_worker) == (None, None)
    assert not celery_app.control.ping(timeout=0.1)
""")
    assert "1 passed" in run_pytest(tmp_path)


@pytest.mark.proof
def test_five_hundred_tests_each_get_a_fresh_sandbox(tmp_path: Path):
    (tmp_path / "shop.py").write_text("""
from celeriac import Celeriac, chain

app = Celeriac("shop", broker="redis://nobody.invalid")

@app.task(autoretry_for=(OSError,), retry_backoff=30, max_retries=3)
def price(n):
    if price.request.retries < 1:
        raise OSError("away")
    return n * 10

@app.task
def total(price, n):
    return price + n
""")
    (tmp_path / "conftest.py").write_text("""
import pytest, shop

@pytest.fixture
def celery_sandbox_app():
    return shop.app
""")
    (tmp_path / "test_many.py").write_text("""
import pytest
from celeriac import chain
from shop import price, total

@pytest.mark.parametrize("n", range(500))
def test_one(celery_sandbox, n):
    result = chain(price.s(n), total.s(n)).apply_async(countdown=3600)
    celery_sandbox.assert_sent(price, (n,), countdown=3600)
    runs = celery_sandbox.advance("2 hours")
    assert [run.state for run in runs] == ["RETRY", "SUCCESS", "SUCCESS"]
    assert result.get() == 11 * n
""")
    assert "500 passed" in run_pytest(tmp_path)


def test_a_run_of_pytest_that_does_not_use_the_plugin_does_not_load_the_package(tmp_path: Path):
    (tmp_path / "test_other.py").write_text("""
import sys

def test_nothing():
    assert not [name for name in sys.modules if name.partition(".")[0] in ("celeriac", "msgspec")]
""")
    assert "1 passed" in run_pytest(tmp_path, plugin="celeriac_pytest.entry_point")


def test_pytest_does_not_rewrite_the_package(tmp_path: Path):
    # pytest makes this call for a distribution that was installed from its wheel.
    (tmp_path / "as_installed.py").write_text("""
import pytest

pytest.register_assert_rewrite("celeriac")
pytest_plugins = ["celeriac_pytest"]
""")
    (tmp_path / "test_loaders.py").write_text("""
import celeriac.states

def test_loaders():
    assert type(__loader__).__name__ == "AssertionRewritingHook"
    assert type(celeriac.states.__loader__).__name__ == "SourceFileLoader"
""")
    assert "1 passed" in run_pytest(tmp_path, plugin="as_installed")


def test_the_entry_point_provides_the_fixtures_and_a_later_plugin_overrides_them(tmp_path: Path):
    (tmp_path / "conftest.py").write_text("pytest_plugins = ['own_fixtures']")
    (tmp_path / "own_fixtures.py").write_text("""
import pytest

@pytest.fixture(scope="session")
def celery_config():
    return {"task_default_queue": "mine"}
""")
    (tmp_path / "test_app.py").write_text("""
import pytest

@pytest.mark.celery(result_extended=True)
def test_app(celery_app, celery_sandbox):
    assert celery_app.conf.task_default_queue == "mine"
""")
    assert "1 passed" in run_pytest(tmp_path, plugin="celeriac")
