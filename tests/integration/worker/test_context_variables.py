"""Context variables that a task sets stay for the next task of its process; the worker's own do not."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from celeriac import Celeriac
from support.waiting import SCALE
from support.workers import running

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=["prefork", "solo"])
def app(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Celeriac]:
    with running(tmp_path_factory.mktemp("context"), "-P", request.param, "-c", "1") as (client, _):
        yield client


def call(app: Celeriac, task: str, *args: Any) -> Any:
    return app.send_task(f"process_jobs.{task}", args).get(timeout=20 * SCALE)


def test_a_variable_stays_for_the_next_task(app: Celeriac) -> None:
    assert [call(app, "swap_variable", value) for value in ("a", "b", "c")] == [None, "a", "b"]


def test_request_batch_and_permission_to_wait_end_with_the_task(app: Celeriac) -> None:
    call(app, "leave_blocks_open")
    current, earlier_id, refusal, sent_id = call(app, "look_around")
    assert (current, earlier_id) == ("process_jobs.look_around", None)
    assert "Never call result.get()" in refusal
    assert app.AsyncResult(sent_id).get(timeout=20 * SCALE) == 3
