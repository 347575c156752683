"""Django's task API on brokers other than ``django://``."""

from collections import Counter
from pathlib import Path

import pytest

from support.projects import SampleProject
from support.reruns import never_rerun
from support.waiting import eventually

pytestmark = pytest.mark.slow

pytest.importorskip("django_tasks", reason="the task API needs django-tasks")

PROJECT = Path(__file__).parent / "projects/django_tasks"


def runs(site, count):
    file = site.folder / "runs"
    eventually(lambda: file.exists() and file.read_text().count("\n") >= count, 30)
    return file.read_text().splitlines()


@pytest.mark.parametrize(
    "broker", ["redis", *(pytest.param(name, marks=pytest.mark.proof) for name in ("rabbit", "postgres"))]
)
def test_the_default_priority_is_between_positive_and_negative_ones(request, tmp_path, broker):
    with SampleProject(
        PROJECT, tmp_path, environment={"CELERY_BROKER_URL": request.getfixturevalue(f"{broker}_url")}
    ) as site:
        site.run("-c", "from shop import job; [job.using(priority=each).enqueue() for each in [-50, 0, 50] * 2]")
        site.start_worker("shop", "--prefetch-multiplier", "1")
        with never_rerun():
            assert runs(site, 6) == ["50", "50", "0", "0", "-50", "-50"]


def test_a_schedule_runs_a_task_in_the_queue_and_with_the_priority_of_its_definition(tmp_path):
    with SampleProject(PROJECT, tmp_path) as site:
        site.start_worker("shop", "-B", "-Q", "reports")
        assert runs(site, 1)[0] == "reports high 7 RUNNING"


def test_the_default_queue_replaces_that_of_the_definition(tmp_path):
    with SampleProject(PROJECT, tmp_path) as site:
        site.run("-c", "from shop import report; report.using(queue_name='default', priority=0).enqueue()")
        assert [each.message.priority for each in site.app._celeriac.producer.broker().admin.peek("celery", 9)] == [
            "normal"
        ]


def test_priorities_are_ordered_in_steps_on_a_broker_with_ten_levels(tmp_path):
    priorities = [-100, -50, -1, 0, 1, 50, 100]
    with SampleProject(PROJECT, tmp_path) as site:
        site.run("-c", f"from shop import job; [job.using(priority=each).enqueue() for each in {priorities}]")
        site.start_worker("shop", "--prefetch-multiplier", "1")
        assert runs(site, 7) == [str(each) for each in reversed(priorities)]


def test_tasks_run_that_are_defined_for_another_backend_or_under_another_name_or_that_exit(tmp_path):
    program = """
import time
from shop import double, leave, triple_later

results = [double.using(backend="default").enqueue(21), triple_later.enqueue(5), leave.enqueue()]
deadline = time.monotonic() + 30
while not all(each.refresh() or each.is_finished for each in results) and time.monotonic() < deadline:
    time.sleep(0.05)
assert [each.status for each in results] == ["SUCCESSFUL", "SUCCESSFUL", "FAILED"], results
assert [each.return_value for each in results[:2]] == [42, 15]
"""
    with SampleProject(PROJECT, tmp_path) as site:
        site.start_worker("shop")
        site.run("-c", program)
        assert runs(site, 1) == ["FAILED builtins.SystemExit"]


def test_the_stored_arguments_of_an_encrypted_task_are_encrypted(tmp_path):
    program = """
from cryptography.fernet import Fernet
from shop import app, job
app.conf.update(task_serializer="encrypted", encryption_keys=[Fernet.generate_key()])
assert job.get_result(job.enqueue("planted").id).args == ["planted"]

import pytest
from celeriac.exceptions import DecodeError
first, second = job.enqueue("first").id, job.enqueue("second").id
store = app._celeriac.result_consumer.keys()
store.set(f"django-task:{second}", *store.get_many([f"django-task:{first}"]), None)
with pytest.raises(DecodeError, match="belongs to another task"):
    job.get_result(second)
"""
    with SampleProject(PROJECT, tmp_path) as site:
        site.run("-c", program)
        stored = b"".join(path.read_bytes() for path in site.folder.glob("*.db*") if path.is_file())
        assert (b"django-task:" in stored, b"planted" in stored) == (True, False)


def test_an_annotation_names_a_parameter_however_it_is_passed(tmp_path):
    with SampleProject(PROJECT, tmp_path) as site:
        site.run("-c", "from shop import post; post.enqueue(7); post.enqueue(account=7); post.enqueue(8)")
        messages = [each.message for each in site.app._celeriac.producer.broker().admin.peek("celery", 9)]
        assert sorted(Counter(each.lane for each in messages if each.ordered).values()) == [1, 2]


def test_a_task_that_runs_while_its_result_is_being_read_has_its_attempt(tmp_path):
    program = """
import sys
from celeriac.testing import Sandbox
from shop import app, job

def run_before_the_outcome_is_read(frame, event, _):
    if frame.f_code.co_name == "get_task_meta":
        sys.setprofile(None)
        sandbox.drain()

with Sandbox(app) as sandbox:
    result = job.enqueue()
    sys.setprofile(run_before_the_outcome_is_read)
    result.refresh()
assert (result.is_finished, result.attempts) == (True, 1), result
"""
    with SampleProject(PROJECT, tmp_path) as site:
        site.run("-c", program)
