"""Our pytest plugin beside pytest-celery. The order in which pytest loads them depends on the directory."""

import os
import subprocess

import pytest

from ecosystem.conftest import install_on

SUITE = """
import celery, celeriac, pytest

@pytest.fixture
def celery_sandbox_app():
    return celeriac.Celeriac("own", set_as_current=False)

def test_the_app_is_celerys(celery_app):
    assert isinstance(celery_app, celery.Celery)

def test_pytest_celery_is_loaded(default_worker_celery_worker_queue):
    assert default_worker_celery_worker_queue == "celery"

def test_the_sandbox_is_there(celery_sandbox):
    assert not celery_sandbox.sent
"""


@pytest.mark.parametrize("order", ["", "-p celery -p celeriac", "-p celeriac -p celery"])
@pytest.mark.parametrize("library", ["celery", "shim"])
def test_neither_plugin_displaces_the_other(tmp_path, library, order):
    python = install_on(library, "pytest-celery", "pytest", "pytest-celery==1.3.0")
    (tmp_path / "test_suite.py").write_text(SUITE)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    command = [python, "-m", "pytest", "-q", *order.split()]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert "3 passed" in done.stdout, done.stdout + done.stderr
