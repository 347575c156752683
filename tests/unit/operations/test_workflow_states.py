"""Each kind of workflow in each situation has one state, in all views.

The sandbox records no history and cannot hold a running task. ``integration/operations`` has the same table for those.
"""

import pytest

from celeriac.testing import Sandbox
from support.apps.workflow_jobs import DAY_S, make_app
from support.workflow_states import KINDS, SITUATIONS, Cell, approve_all, state_of_subject

pytestmark = pytest.mark.slow

CELLS = [(kind, each) for kind in KINDS for each in SITUATIONS if state_of_subject(kind, each) and each != "running"]


@pytest.mark.parametrize(("kind", "situation"), CELLS)
def test_all_views_agree_about_the_state(tmp_path, kind, situation):
    with make_app(str(tmp_path)) as app, Sandbox(app, queues=["celery"]) as sandbox:
        cell = Cell(app, tmp_path, kind, situation)
        sandbox.advance(60)

        if situation == "worker":
            approve_all(app)
        elif situation == "failed two days ago":
            sandbox.advance(2 * DAY_S)
        elif SITUATIONS[situation].after == "failed":
            cell.retry_or_cancel()
            sandbox.advance(60)

        cell.check(situation, has_history=False)
