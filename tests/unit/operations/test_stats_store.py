"""Summaries of runs: their accuracy, their bounds, and how they are stored."""

from __future__ import annotations

import random
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from celeriac import Celeriac
from celeriac._core.model.errors import BackendUnavailable, InvalidArgument
from celeriac._core.monitoring.history.stats import StatsWriter
from celeriac._core.monitoring.stats import VALUES_MAX, Summary, SummaryTable


@pytest.fixture
def app(tmp_path) -> Iterator[Celeriac]:
    with Celeriac(broker=f"sqlite:///{tmp_path}/celeriac.db", set_as_current=False) as made:
        yield made


def table_of(durations_s: dict[str, list[float]]) -> SummaryTable:
    table = SummaryTable({name: Summary() for name in durations_s})
    for name, summary in table.rows.items():
        summary.add_run_times(durations_s[name])
    return table


@pytest.mark.parametrize("share", [0.5, 0.95])
@pytest.mark.parametrize("seed", range(5))
def test_a_percentile_is_within_six_percent(seed, share):
    choose = random.Random(seed)
    durations_s = sorted(choose.lognormvariate(-3, 2) for _ in range(1000))
    summary = table_of({"task": durations_s}).rows["task"]
    assert summary.run_percentile_s(share) == pytest.approx(durations_s[round(1000 * share) - 1], rel=0.06)


@pytest.mark.slow
def test_a_rare_slow_value_stays_among_thousands_whose_single_runs_are_slower():
    choose = random.Random(1)
    kept = SummaryTable()
    for write in range(150):
        durations_s = defaultdict(list)
        for number in range(200):
            durations_s[f"tenant-{choose.randrange(50_000)}"].append(2.0 if number < 2 else 0.01)
        if write >= 50:  # when every place is taken
            durations_s["globex"].append(0.3)
        new = table_of(durations_s)
        new.note_excess(0.01)
        new.limit_values()
        kept.add(new)
        kept.limit_values()
        assert len(kept.rows) <= VALUES_MAX
    assert kept.rows["globex"].runs > 50
    assert kept.rest.runs + sum(each.runs for each in kept.rows.values()) == 150 * 200 + 100


def test_a_period_has_its_own_runs_from_all_writers(app):
    now = time.time()

    def write(_number: int) -> None:
        writer = StatsWriter(app._celeriac.state_store.open("this test"))
        for age_s in (0, 1800, 12 * 3600, 6 * 86400, 8 * 86400):
            writer.add(now - age_s, table_of({"add": [1.0]}))
        while writer.has_unwritten:
            writer.flush()

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(write, range(4)))
    assert [app.operations.stats.list(period)[0].runs for period in ("5m", "1h", "24h", "7d")] == [4, 8, 12, 16]


def test_a_write_whose_reply_is_lost_is_counted_once(app, monkeypatch):
    store = app._celeriac.state_store.open("this test")
    compare_and_set = store.compare_and_set

    def lose_reply(*arguments):
        compare_and_set(*arguments)
        raise BackendUnavailable("the connection was reset")

    writer = StatsWriter(store)
    writer.add(time.time(), table_of({"add": [1.0]}))
    with monkeypatch.context() as patch, pytest.raises(BackendUnavailable):
        patch.setattr(store, "compare_and_set", lose_reply)
        writer.flush()
    writer.add(time.time(), table_of({"add": [1.0]}))
    writer.flush()
    assert [app.operations.stats.list(period)[0].runs for period in ("1h", "7d")] == [2, 2]


@pytest.mark.parametrize(("arguments", "field"), [({"period": "1y"}, "period"), ({"sort": "size"}, "sort")])
def test_an_unknown_period_or_order_is_named(app, arguments, field):
    with pytest.raises(InvalidArgument, match=f"{field}.*expected one of"):
        app.operations.stats.list(**arguments)


KEYS = {"encryption_keys": ["A" * 43 + "="]}


@pytest.mark.parametrize(
    ("settings", "options", "expected"),
    [
        ({}, {"fair_by": "tenant"}, ["tenant"]),
        ({}, {"fair_by": "tenant", "stats_by": "plan"}, ["plan"]),
        ({}, {"fair_by": "tenant", "stats_by": ()}, []),
        ({}, {"stats_by": "tennant"}, "stats_by: 'tennant' is not a parameter"),
        ({"task_hidden_arguments": ["ten*"]}, {"stats_by": "tenant"}, "stats_by: tenant is hidden"),
        (KEYS, {"fair_by": "tenant"}, []),
        (KEYS, {"stats_by": "tenant", "serializer": "encrypted"}, "stats_by: tenant is hidden or encrypted"),
    ],
)
def test_which_argument_splits_the_statistics(app, settings, options, expected):
    def split_names() -> list[str]:
        task = app.task(name="bill", shared=False, **options)(lambda tenant, plan: None)
        return [each.name for each in task._celeriac.policy.stats_by]

    app.conf.update(settings)
    if isinstance(expected, list):
        assert split_names() == expected
    else:
        with pytest.raises(ValueError, match=expected):
            split_names()
