"""`examples/order.py` tells its whole story on each store."""

import os
import subprocess
import sys

import pytest

from support.databases import new_url
from support.paths import ROOT
from support.waiting import SCALE

pytestmark = pytest.mark.slow

DJANGO_SETTINGS = """
INSTALLED_APPS = ["celeriac.contrib.django"]
DATABASES = {
    "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db", "OPTIONS": {"transaction_mode": "IMMEDIATE"}}
}
"""
ENDING = """\
The next worker finishes: book shipped, approved by ann
The lamp is ordered and cancelled: REVOKED
Effects: charge book, remind book, ship book, charge lamp, refund lamp
"""


def run_python(folder, *words):
    done = subprocess.run(
        [sys.executable, *words], cwd=folder, capture_output=True, text=True, timeout=100 * SCALE, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture
def arguments(request, tmp_path, monkeypatch):
    """The example's arguments for an empty store."""
    if request.param == "sqlite":
        return []
    if request.param == "redis":
        return [request.getfixturevalue("redis_url")]
    if request.param == "postgres":
        return [new_url(request, "postgres", tmp_path)]
    pytest.importorskip("django")
    (tmp_path / "site_settings.py").write_text(DJANGO_SETTINGS)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "site_settings")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    run_python(tmp_path, "-m", "django", "migrate")
    return ["django://"]


@pytest.mark.never_rerun
@pytest.mark.parametrize("arguments", ["sqlite", "redis", "postgres", "django"], indirect=True)
def test_each_effect_of_the_orders_happens_once(arguments, tmp_path):
    assert run_python(tmp_path, ROOT / "examples" / "order.py", *arguments).endswith(ENDING)
