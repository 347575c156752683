"""Flower and celery-exporter, installed in the app's own environment, which has no real Celery."""

import json
from urllib.error import URLError
from urllib.request import Request, urlopen

import pytest

from celeriac import Celeriac
from ecosystem.conftest import PROJECTS, install_with_shim
from support.projects import SampleProject
from support.servers.ports import free_port
from support.waiting import SCALE, limit_s


@pytest.fixture
def site(tmp_path, redis_url):
    # The second is the name under which celery-exporter is published. It uses kombu's connection and pins redis-py.
    python = install_with_shim("monitors", "flower==2.2.0", "prometheus-exporter-celery==0.11.2", "kombu[redis]")
    environment = {
        "CELERY_BROKER_URL": redis_url,
        "CELERY_RESULT_BACKEND": redis_url,
        "FLOWER_UNAUTHENTICATED_API": "1",
    }
    with SampleProject(PROJECTS / "monitors", tmp_path, python, environment) as site:
        site.app = Celeriac("client", broker=redis_url, set_as_current=False)
        site.start_worker("shop", "--events", "--hostname=shop@test")
        yield site


def fetch(port, path, body=None):
    """Return the text of a page, or "" if the server does not listen yet. With a body, the request is a POST."""
    request = Request(f"http://127.0.0.1:{port}/{path}", None if body is None else json.dumps(body).encode())
    try:
        with urlopen(request, timeout=limit_s(30 * SCALE)) as response:
            return response.read().decode()
    except URLError as error:
        if isinstance(error.reason, ConnectionRefusedError):
            return ""
        raise


def test_flower_shows_and_controls_a_worker_and_its_tasks(site):
    port = free_port()
    site.start("flower", "-m", "celery", "-A", "shop", "flower", f"--port={port}", "--address=127.0.0.1")

    def api(path, body=None):
        return json.loads(fetch(port, f"api/{path}", body))

    site.wait_for(lambda: "worker-heartbeat" in fetch(port, "workers?json=1"))
    site.wait_for(lambda: "shop.add" in api("workers?refresh=1").get("shop@test", {}).get("registered", ()))

    good = api("task/apply/shop.add", {"args": [1, 2]})
    assert (good["state"], good["result"]) == ("SUCCESS", 3)
    bad = api("task/send-task/shop.add", {"args": [1, "2"]})["task-id"]
    site.wait_for(lambda: bad in api("tasks?state=FAILURE"))
    assert "TypeError" in api(f"task/info/{bad}")["traceback"]
    assert api(f"task/result/{bad}")["state"] == "FAILURE"
    assert api(f"task/info/{good['task-id']}")["worker"] == "shop@test"

    assert "shop.add" in fetch(port, f"task/{bad}")
    assert bad in fetch(port, "tasks/datatable?draw=1&start=0&length=9&search[value]=&order[0][column]=0&columns[0][data]=name&order[0][dir]=asc")  # fmt: skip
    assert "shop.add" in fetch(port, "worker/shop@test")
    assert "celery" in fetch(port, "broker")
    assert 'task="shop.add",type="task-failed",worker="shop@test"} 1.0' in fetch(port, "metrics")

    site.wait_for(lambda: api("worker/queue/cancel-consumer/shop@test?queue=unused", {}))
    api("task/revoke/unwanted", {})
    site.wait_for(lambda: site.app.control.inspect(limit=1).revoked() == {"shop@test": ["unwanted"]})


def test_celery_exporter_reports_a_worker_its_tasks_and_queues(site, redis_url):
    port = free_port()
    options = [f"--broker-url={redis_url}", "--host=127.0.0.1", f"--port={port}", "--queues=idle"]
    site.start("exporter", "-c", "from src.cli import cli; cli()", *options)
    site.wait_for(lambda: 'celery_worker_up{hostname="test"} 1.0' in fetch(port, "metrics"))

    assert site.call("shop.add", 1, 2) == 3
    assert isinstance(site.call("shop.add", 1, "2"), TypeError)
    site.app.send_task("shop.add", (1, 2), queue="idle")
    labels = 'hostname="test",name="shop.add",queue_name="celery"'
    expected = {
        f"celery_task_succeeded_total{{{labels}}} 1.0",
        f'celery_task_failed_total{{exception="TypeError",{labels}}} 1.0',
        f"celery_task_runtime_count{{{labels}}} 1.0",
        'celery_queue_length{queue_name="idle"} 1.0',
        'celery_active_process_count{queue_name="celery"} 1.0',
    }
    site.wait_for(lambda: expected <= set(fetch(port, "metrics").splitlines()))
    assert "Connected" in fetch(port, "health")
