"""The untidy world is in effect, and notices a test that changes the neighbour's state."""

import pytest

from celeriac import Celeriac
from support.untidy.world import IDLE_QUEUES, LEFTOVER_QUEUE, UNUSED_TASK
from support.waiting import WAIT_S

pytestmark = pytest.mark.slow


def test_a_worker_starts_among_leftovers_and_beside_a_neighbour(site):
    site.start_worker("-c", "1", "-n", "w@h")
    inspect = site.app.control.inspect(["w@h"], timeout=WAIT_S)
    tasks = inspect.registered()["w@h"]
    assert UNUSED_TASK in tasks
    assert [queue["name"] for queue in inspect.active_queues()["w@h"]] == ["celery", *IDLE_QUEUES]
    assert site.app.operations.queues.get(LEFTOVER_QUEUE).delayed == 1
    assert site.app.operations.failures.find("leftover-failure")
    assert not site.app.operations.queues.paused_tasks()

    with Celeriac(broker=site.url, state_namespace="neighbour", set_as_current=False) as intruder:
        shared_names = set(intruder.operations.queues.paused_tasks()) & set(tasks)
        intruder.operations.queues.resume_task(min(shared_names))
    with pytest.raises(AssertionError, match="changed the state of another app"):
        site.close()
