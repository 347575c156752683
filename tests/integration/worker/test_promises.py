"""The shop of `support.shop` keeps the promises with real workers on each main broker."""

from __future__ import annotations

import os
import time
from contextlib import closing

import pytest
import sqlalchemy as sa

from support.apps.promise_jobs import Recorder, make_app
from support.databases import clean_url, new_url
from support.paths import APPS
from support.processes import start_python
from support.proof_size import sized
from support.shop.checker import fail_on_breach, report
from support.shop.features import needs_sql_broker
from support.shop.history import History
from support.shop.plans import (
    CLIENT_ACTIONS,
    LARGE,
    MEDIUM,
    SMALL,
    chosen_seeds,
    draw_plan,
    draw_plan_with_transactions,
)
from support.shop.program import Play
from support.shop.worlds import RealWorld, SandboxPlayer
from support.waiting import SCALE, WAIT_S
from support.workers import Site

pytestmark = [pytest.mark.slow, pytest.mark.never_rerun]

_MINUTES = float(os.environ.get("CELERIAC_SHOP_MINUTES", "inf"))
_TRANSACTIONS_SEED = 17516
_PLAY_S_MAX = 120 * SCALE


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
    fail_on_breach(plan.seed, RealWorld(site, plan, **times).play(), site.folder)


def check_on_django(request, folder, plan, **times):
    url = sa.make_url(clean_url(request, "postgres", folder))
    database = {"NAME": url.database, "USER": url.username, "PASSWORD": url.password or ""}
    database |= {"ENGINE": "django.db.backends.postgresql", "HOST": url.host, "PORT": url.port}
    play = Play(plan, broker="django://", backend="django://", django_database=database, **times)

    log = folder / "clients.log"
    process = start_python(play.prepare(folder), cwd=folder, log=log, env=os.environ | play.environment())
    try:
        process.wait(_PLAY_S_MAX)
    finally:
        process.terminate()  # it then kills its workers
        process.wait(WAIT_S)

    assert process.returncode == 0, log.read_text()
    fail_on_breach(plan.seed, History(Recorder(folder).entries(), play.lag_s), folder)


@pytest.mark.parametrize(("broker", "seed"), [("redis", 471)])
def test_a_few_jobs_keep_the_promises(site, seed):
    """No verdict depends on the machine's speed: a worker may lag for as long as any test waits, and keeps its lease."""
    check(site, draw_plan(seed, SMALL), lag_s=WAIT_S, lease_s=WAIT_S)


@pytest.mark.proof
@pytest.mark.usefixtures("within_minutes")
@pytest.mark.parametrize("seed", chosen_seeds(range(sized(10))))
@pytest.mark.parametrize("broker", ["redis", "postgres", "rabbit"])
def test_many_jobs_on_one_fleet_keep_the_promises(site, seed):
    check(site, draw_plan(seed, LARGE), lag_s=0.75 * SCALE, lease_s=4 * SCALE)


def test_atomic_tasks_keep_the_promises_in_the_sandbox(request, tmp_path):
    """The other plays in the sandbox leave them out, because their transactions need a database."""
    player = SandboxPlayer(new_url(request, "postgres", tmp_path))
    plans = [draw_plan(seed, SMALL) for seed in chosen_seeds(range(60))]

    for plan in plans:
        if any(needs_sql_broker(event.job) for event in plan.events):
            history = player.play(plan)
            assert any(map(needs_sql_broker, history.jobs.values()))
            assert not report(plan.seed, history)


def test_a_few_jobs_keep_the_promises_through_commits_and_rollbacks(request, tmp_path):
    plan = draw_plan_with_transactions(_TRANSACTIONS_SEED, MEDIUM)
    check_on_django(request, tmp_path, plan, lag_s=WAIT_S, lease_s=WAIT_S)


def test_the_fixed_seed_commits_and_rolls_back_what_clients_do():
    events = [event for event in draw_plan_with_transactions(_TRANSACTIONS_SEED, MEDIUM).events if event.transaction]
    committed = [event for event in events if event.transaction.takes_effect]
    rolled_back = [event for event in events if not event.transaction.takes_effect]

    for chosen in (committed, rolled_back):
        assert {event.action for event in chosen} >= set(CLIENT_ACTIONS) - {"terminate"}
        assert any(event.action == "send" and event.job.period_s for event in chosen)
        assert any(event.other_jobs and event.unsent_count for event in chosen)
    assert {event.transaction.savepoint_ending for event in rolled_back} == {None, "release", "rollback"}


@pytest.mark.proof
@pytest.mark.usefixtures("within_minutes")
@pytest.mark.parametrize("seed", chosen_seeds(range(sized(10))))
@pytest.mark.parametrize("broker", ["django"])
def test_many_jobs_keep_the_promises_through_commits_and_rollbacks(request, tmp_path, seed):
    plan = draw_plan_with_transactions(seed, LARGE)
    check_on_django(request, tmp_path, plan, lag_s=0.75 * SCALE, lease_s=4 * SCALE)
