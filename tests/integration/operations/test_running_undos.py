"""A filter stops no running undo, also on a broker that cannot show the messages which workers hold."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from celeriac.operations.tasks import review
from celeriac.operations.tasks.listing import TaskFilter
from celeriac.operations.tasks.revoking_running import RevokeMatching
from support.paths import APPS
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Site

pytestmark = pytest.mark.slow

LARGE = "x" * 200_000
"""An argument with which a message goes to the blob store."""
UNDOS = {
    "plain": ("hold", "plain"),
    "large": ("hold", "large", LARGE),
    "step": ("hold_in_step", "step"),
    "call": ("hold_in_call", "call"),
}


def test_terminating_all_matching_tasks_on_rabbitmq_spares_the_undos(
    tmp_path: Path, rabbit_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(review, "_ANSWER_TIMEOUT_S", 2 * SCALE)
    with closing(Site(tmp_path, APPS / "undo_jobs.py", rabbit_url, f"sqlite:///{tmp_path}/state.db")) as site:
        site.start_worker("-c", "7")
        orders = {name: site.send("order", *arguments) for name, arguments in UNDOS.items()}
        for name, order in orders.items():
            eventually((tmp_path / f"charged-{name}").exists, WAIT_S)
            order.revoke()

        alone = site.send("hold", "alone")
        steps = [site.app.signature("undo_jobs.hold", (name,), immutable=True) for name in ("first", "second")]
        first = (steps[0] | steps[1]).delay().parent
        eventually(lambda: set(site.lines("runs")) == {*UNDOS, "alone", "first"}, WAIT_S)

        operations = site.app.operations
        action = RevokeMatching(operations.tasks, operations.task_list, TaskFilter(), terminate=True)
        plan = eventually(lambda: (found := action.preview()).count + found.left_out_count >= 6 and found, WAIT_S)
        assert {row.id for row in plan.rows} == {alone.id, first.id}
        assert ['the undo "charge"' in row.effect for row in plan.left_out_rows] == [True] * len(UNDOS)

        action.run(plan)
        eventually(lambda: alone.state == first.state == "REVOKED", WAIT_S)
        site.release("gate")
        eventually(lambda: all(order.state == "REVOKED" for order in orders.values()), WAIT_S)
        assert sorted(site.lines("ends")) == sorted(UNDOS)


def test_a_filter_leaves_out_a_task_for_which_no_worker_answers(
    tmp_path: Path, rabbit_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(review, "_ANSWER_TIMEOUT_S", 0.01)
    with closing(Site(tmp_path, APPS / "undo_jobs.py", rabbit_url, f"sqlite:///{tmp_path}/state.db")) as site:
        tasks = site.app.operations.tasks
        (row,) = tasks.review_revocation(["unheard"], terminate=True, search="").left_out_rows
        assert "whether it is an undo" in row.effect
        assert not tasks.review_revocation(["unheard"], terminate=True).left_out_rows
