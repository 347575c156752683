"""A project's tests of its job models: in the queue, eagerly, and with a worker in the test process."""

import pytest
from celery import chain, chord
from celery.contrib.testing.worker import start_worker
from celery.fixups.django import DjangoWorkerFixup
from exports import app
from exports.models import Chapter, Export

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def worker(monkeypatch):
    monkeypatch.setattr(DjangoWorkerFixup, "install", lambda self: self)
    with start_worker(app, perform_ping_check=False):
        yield


@pytest.fixture
def eager(settings):
    settings.CELERY_TASK_ALWAYS_EAGER = True


def test_waiting_jobs_have_positions_and_can_be_withdrawn():
    first, second = Export.objects.create(), Export.objects.create()
    first.queue()
    second.queue()
    assert (second.task_status, second.queue_position) == ("QUEUED", 2)
    assert second.queue_entry["body"][0][0] == second.pk
    assert first.terminate() == "CANCELED"
    assert second.queue_position == 1
    assert second.revoke() == "Not scheduled"
    Export.discard_all()
    assert Export.get_queue_size() == 0


@pytest.mark.parametrize(("pages", "status"), [(3, "SUCCESS"), (0, "FAILURE")])
def test_a_job_shows_its_outcome(worker, pages, status):
    export = Export.objects.create(pages=pages)
    export.queue()
    export.async_result.get(timeout=60, propagate=False)
    assert export.task_info["status"] == status
    assert export.task_info["completed_at"]
    assert ("by zero" in export.task_info["error"]) == (status == "FAILURE")


@pytest.mark.parametrize("mode", ["eager", "worker"])
@pytest.mark.parametrize("build", [chain, lambda *steps: chord(steps[:2], steps[2])], ids=["chain", "chord"])
def test_jobs_form_workflows(request, mode, build):
    request.getfixturevalue(mode)
    steps = [Chapter.objects.create(pages=pages).s() for pages in (1, 2, 4)]
    assert build(*steps).delay().get(timeout=60) == 7
