"""FireX extends the internals of Celery's prefork pool, and does not run on the compatibility package."""

import pytest

from ecosystem.conftest import install_on, script
from support.projects import SampleProject
from support.waiting import SCALE

pytestmark = pytest.mark.timeout(600 * SCALE)


def test_firexs_command_and_doctor_name_what_is_missing(tmp_path, monkeypatch):
    monkeypatch.setenv("CELERY_SHIM_VERSION", "5.3.1")  # FireX pins this version
    python = install_on("shim", "firex", "firexapp==5.7.236")
    with SampleProject(tmp_path, tmp_path, python) as site:
        said = "'celery.concurrency.asynpool'. Celeriac does not provide it"
        assert said in site.run(script(python, "firexapp"), "submit", "--chain", "nop", code=1)
        assert said in site.run("-m", "celery", "-A", "firexapp.engine.celery", "doctor", "--no-servers", code=1)
