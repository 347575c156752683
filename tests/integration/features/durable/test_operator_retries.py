"""An operator retries the failures of durable jobs on real workers."""

from __future__ import annotations

import pytest

from celeriac.cli import main
from celeriac.operations import FailureFilter
from support.waiting import WAIT_S, eventually
from support.workers import lines

from .cluster import cluster

__all__ = ["cluster"]

pytestmark = pytest.mark.slow


@pytest.mark.proof_variants("sqlite")
@pytest.mark.parametrize("store", ["sqlite", "redis", "postgres", "rabbit"])
def test_a_filter_resumes_the_failed_order_and_charges_no_card_twice(cluster, tmp_path, capsys):
    jobs, start = cluster
    failures = jobs.app.operations.failures
    start()
    paid = jobs.pays_at.delay(2, "paid")
    failed = jobs.pays_at.delay(3, "failed")
    paid.get(WAIT_S)
    (failure,) = eventually(lambda: failures.list(FailureFilter(error="ConnectionError")).tasks, WAIT_S)
    assert failure.message.id == failed.id

    assert main(["retry", "--task", jobs.charge_at.name, "--yes"], app=jobs.app) == 0
    assert "Retried 1 task." in capsys.readouterr().out

    failed.get(WAIT_S)
    assert lines(tmp_path / "paid") == ["attempt", "attempt", "charged", "shipped"]
    assert lines(tmp_path / "failed") == ["attempt", "attempt", "attempt", "charged", "shipped"]
