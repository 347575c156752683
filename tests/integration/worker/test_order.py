"""The order in which a worker with several pools starts a backlog."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from integration.worker.test_repeats import open_site, result_of
from support.reruns import never_rerun
from support.waiting import WAIT_S, eventually
from support.workers import lines

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("kind", ["redis", "sqlite"])
def test_a_backlog_keeps_its_order_while_a_coroutine_behind_it_is_found(
    request: pytest.FixtureRequest, tmp_path: Path, kind: str
):
    with open_site(request, tmp_path, kind) as site:
        with site.app.batch():
            sent = [site.send_noted("hold"), *(site.send_noted("step") for _ in range(300))]
            coroutine = site.app.send_task("coroutine")
        site.start("-c", "1", REPEAT_COROUTINE="1")
        assert result_of(coroutine) == "found"
        (tmp_path / f"{sent[0].id}.end").touch()
        eventually(lambda: len(lines(tmp_path / "runs")) == len(sent), WAIT_S)
        with never_rerun():
            assert [line.split()[0] for line in lines(tmp_path / "runs")] == [each.id for each in sent]


def test_a_worker_claims_nothing_for_a_pool_before_its_first_task(request: pytest.FixtureRequest, tmp_path: Path):
    with open_site(request, tmp_path, "redis") as site:
        with site.app.batch():
            held, *_ = [site.send_noted(task) for task in ("hold", *["step"] * 50)]
        site.start("-c", "1", REPEAT_COROUTINE="1")
        eventually(lambda: site.runs(held.id), WAIT_S)
        time.sleep(1.5)  # time for a search, which must not happen
        waiting = site.app._celeriac.producer.broker().admin.peek("celery", 100, "ready")
        assert [each.attempt for each in waiting[-45:]] == [0] * 45
        assert result_of(site.app.send_task("coroutine")) == "found"
        (tmp_path / f"{held.id}.end").touch()
