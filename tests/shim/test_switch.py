"""A few cells of `tests/ecosystem/test_switch.py`: the switch from Celery and back."""

from contextlib import closing

import pytest

from support.paths import SHIM_PYTHON, celery_python
from support.switching import CELERY, SHIM, Deployment, check_mixed_chords, check_switch

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(celery_python() is None, reason="real Celery is not installed; run `make peers`"),
]


@pytest.fixture
def deployment(tmp_path, redis_url, results):
    pythons = {CELERY: celery_python(), SHIM: SHIM_PYTHON}
    with closing(Deployment(tmp_path, pythons, redis_url, results, f"sqlite:///{tmp_path}/results.db")) as deployment:
        yield deployment


@pytest.mark.never_rerun
@pytest.mark.parametrize(("old", "new", "results"), [(CELERY, SHIM, "django-db"), (SHIM, CELERY, "db+")])
def test_waiting_work_happens_once_and_revoked_work_never(deployment, old, new):
    check_switch(deployment, old, new, delay_s=4)


@pytest.mark.parametrize("results", ["django-db"])
def test_chords_complete_on_mixed_workers(deployment):
    check_mixed_chords(deployment, routes=[(SHIM, CELERY)])
