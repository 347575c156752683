"""The switch from Celery and back, on each broker and result store. `tests/shim/test_switch.py` is the part for CI."""

from contextlib import closing
from itertools import product

import pytest

from ecosystem.conftest import install_python, install_with_shim
from support.switching import CELERY, SHIM, Deployment, check_mixed_chords, check_switch
from support.waiting import SCALE

PACKAGES = ("django-celery-results==2.6.0", "sqlalchemy==2.1.10", "psycopg[binary]==3.3.11")
DELAY_S = round(15 * SCALE)
"""Longer than a switch takes."""

pytestmark = [
    pytest.mark.parametrize("results", ["redis", "subclass", "db+", "django-db"]),
    pytest.mark.parametrize("broker", ["redis", "rabbit"]),
]


@pytest.fixture(scope="module")
def pythons():
    return {
        CELERY: install_python("switch-celery", "celery[redis]==5.7.0", *PACKAGES),
        SHIM: install_with_shim("switch-shim", *PACKAGES),
    }


@pytest.fixture
def deployment(request, tmp_path, pythons, broker, results):
    broker_url = request.getfixturevalue(f"{broker}_url")
    store_url = request.getfixturevalue("postgres_url" if "db" in results else "redis_url")
    with closing(Deployment(tmp_path, pythons, broker_url, results, store_url)) as deployment:
        yield deployment


@pytest.mark.parametrize(("old", "new"), [(CELERY, SHIM), (SHIM, CELERY)], ids=["forward", "back"])
def test_waiting_work_happens_once_and_revoked_work_never(deployment, old, new):
    check_switch(deployment, old, new, DELAY_S)
    after_the_switch = {effect.name for effect in deployment.effects() if effect.library == new}
    assert after_the_switch >= {"countdown", "attempt 1", f"limited {DELAY_S - 1}"}


def test_chords_complete_whoever_sends_and_runs_them(deployment):
    check_mixed_chords(deployment, routes=list(product((CELERY, SHIM), repeat=2)))
