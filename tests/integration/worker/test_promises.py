"""The shop of `support.shop` keeps the promises with real workers on each main broker."""

from __future__ import annotations

import os
import time
from contextlib import closing

import pytest

from support.apps.promise_jobs import Recorder, make_app
from support.databases import new_url
from support.paths import APPS
from support.proof_size import sized
from support.shop.checker import report
from support.shop.plans import LARGE, SMALL, chosen_seeds, draw_plan
from support.shop.worlds import RealWorld
from support.waiting import SCALE, WAIT_S
from support.workers import Site

pytestmark = [pytest.mark.slow, pytest.mark.never_rerun]

_MINUTES = float(os.environ.get("CELERIAC_SHOP_MINUTES", "inf"))


@pytest.fixture
def site(broker, request, tmp_path):
    url = new_url(request, broker, tmp_path) if broker == "postgres" else request.getfixturevalue(f"{broker}_url")
    backend = request.getfixturevalue("redis_url") if broker == "rabbit" else url
    client = make_app(Recorder(tmp_path), url, backend)
    with closing(Site(tmp_path, APPS / "promise_jobs.py", url, backend, client=client)) as site:
        yield site


@pytest.fixture(scope="module")
def minutes_by_broker():
    return {}


@pytest.fixture
def within_minutes(broker, minutes_by_broker):
    """Skip the remaining seeds once a broker has had `CELERIAC_SHOP_MINUTES`."""
    if minutes_by_broker.setdefault(broker, 0.0) >= _MINUTES:
        pytest.skip("CELERIAC_SHOP_MINUTES have passed")

    began_at_s = time.monotonic()
    yield
    minutes_by_broker[broker] += (time.monotonic() - began_at_s) / 60


def check(site, plan, **times):
    history = RealWorld(site, plan, **times).play()
    if text := report(plan.seed, history):
        pytest.fail(f"{text}\nThe whole history and the logs are in {site.folder}", pytrace=False)


@pytest.mark.parametrize(("broker", "seed"), [("redis", 34)])
def test_a_few_jobs_keep_the_promises(site, seed):
    """No verdict depends on the machine's speed: a worker may lag for as long as any test waits, and keeps its lease."""
    check(site, draw_plan(seed, SMALL), lag_s=WAIT_S, lease_s=WAIT_S)


@pytest.mark.proof
@pytest.mark.usefixtures("within_minutes")
@pytest.mark.parametrize("seed", chosen_seeds(range(sized(10))))
@pytest.mark.parametrize("broker", ["redis", "postgres", "rabbit"])
def test_many_jobs_on_one_fleet_keep_the_promises(site, seed):
    check(site, draw_plan(seed, LARGE), lag_s=0.75 * SCALE, lease_s=4 * SCALE)
