"""The compatibility package with ``PYTHON_LAZY_IMPORTS=all``."""

import pytest

from ecosystem.conftest import fetch_python, install_with_shim
from support.paths import ROOT
from support.projects import SampleProject
from support.waiting import SCALE

pytestmark = pytest.mark.timeout(1200 * SCALE)

CLIENT = """
import sys
sys.set_lazy_imports_filter(lambda importer, name, names: name != "colorsys")
from celery import chord
from proj.tasks import add, xsum
print(chord([add.s(1, 2), add.s(3, 4)], xsum.s())().get(timeout=60))
import colorsys, wave
print([name in sys.modules for name in ("celery._patches.tasks", "colorsys", "wave")])
"""


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_project_runs_and_keeps_its_own_imports_lazy(tmp_path, redis_url, pool):
    python = install_with_shim("lazy-imports", interpreter=fetch_python("3.15"))
    environment = {"PYTHON_LAZY_IMPORTS": "all", "CELERY_BROKER_URL": redis_url, "CELERY_RESULT_BACKEND": redis_url}
    with SampleProject(ROOT / "tests/shim/projects/next_steps", tmp_path, python, environment) as site:
        site.start("worker", "-m", "celery", "-A", "proj", "worker", "-c", "1", "-P", pool)
        assert site.run("-c", CLIENT).splitlines() == ["10", "[True, True, False]"]
