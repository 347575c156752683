"""The probes and metrics of a real worker."""

import os
import signal
import time

import pytest
from prometheus_client.parser import text_string_to_metric_families

from integration.web.conftest import WAIT_S, probed_worker
from support.deploy import url_of
from support.waiting import eventually
from support.workers import Worker

pytestmark = pytest.mark.slow


def metric(site, name, **labels):
    families = text_string_to_metric_families(site.probes.get("/metrics").text)
    samples = [sample for family in families for sample in family.samples]
    return sum(sample.value for sample in samples if sample.name == name and labels.items() <= sample.labels.items())


def codes(site):
    return site.probes.get("/healthz").status_code, site.probes.get("/readyz").status_code


def test_the_probes_answer_while_every_slot_is_busy_and_messages_wait(site, held):
    waiting = [site.app.send_task("shop.add", [n, n]) for n in range(300)]
    sent_at = time.time()
    eventually(lambda: metric(site, "celeriac_queue_messages", queue="celery", state="ready"))
    kept = site.app.operations.queues.get("celery").failed  # of the other tests that share this worker
    assert f'celeriac_queue_failures{{queue="celery"}} {kept}.0' in site.probes.get("/metrics").text
    eventually(lambda: metric(site, "celeriac_queue_age_seconds", queue="celery") > 3)  # longer than a stall
    assert codes(site) == (200, 200)
    assert metric(site, "celeriac_slots", pool="prefork") == metric(site, "celeriac_slots_busy", pool="prefork") == 1
    waited_before_s = metric(site, "celeriac_task_wait_seconds_sum", task="shop.add")
    held_s = time.time() - sent_at
    held.release()
    site.app.ResultSet(waiting).get(WAIT_S)
    assert metric(site, "celeriac_task_wait_seconds_sum", task="shop.add") - waited_before_s >= 300 * held_s
    assert metric(site, "celeriac_task_run_seconds_sum", task="shop.hold") >= held_s
    eventually(lambda: metric(site, "celeriac_queue_age_seconds") == metric(site, "celeriac_slots_busy") == 0)


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    ("task", "args", "options", "state"),
    [
        ("shop.add", [1, 2], {}, "SUCCESS"),
        ("shop.fail", ["no"], {}, "FAILURE"),
        ("shop.add", [1, 2], {"expires": -1}, "REVOKED"),
        ("shop.hold", ["never"], {"time_limit": 0.1}, "FAILURE"),
    ],
)
def test_each_outcome_is_counted_once(site, task, args, options, state):
    before = metric(site, "celeriac_tasks_total", task=task, state=state)
    site.app.send_task(task, args, **options).get(WAIT_S, propagate=False)
    assert metric(site, "celeriac_tasks_total", task=task, state=state) == before + 1


def test_another_path_is_not_found(site):
    assert site.probes.get("/").status_code == 404


def test_a_port_in_use_ends_the_worker_with_advice(site):
    worker = Worker(site.folder, "-c", "1", "--http-port", str(site.probes.base_url.port), app="web_jobs")
    try:
        assert worker.process.wait(WAIT_S) == 78
    finally:
        worker.process.kill()
    assert "choose another --http-port" in worker.output()


def test_the_probes_follow_a_worker_through_a_stall_an_outage_and_its_shutdown(tmp_path, make_redis):
    own_redis = make_redis()
    with probed_worker(tmp_path, "--max-tasks-per-child", "1", url=own_redis.url()) as site:
        eventually(lambda: codes(site) == (200, 200))

        # The first child must be running, so that only its replacement fails to start.
        first = site.app.send_task("shop.hold", ["first-gate"])
        eventually(lambda: first.state == "PROGRESS")
        (tmp_path / "no-children").touch()
        (tmp_path / "first-gate").touch()
        first.get(WAIT_S)
        eventually(lambda: codes(site) == (503, 503))
        assert "no process of the prefork pool" in site.probes.get("/healthz").text
        (tmp_path / "no-children").unlink()
        eventually(lambda: codes(site) == (200, 200), 30)

        own_redis.stop()
        eventually(lambda: codes(site) == (200, 503))
        own_redis.start()
        eventually(lambda: codes(site) == (200, 200))

        result = site.app.send_task("shop.hold", ["gate"])
        eventually(lambda: result.state == "PROGRESS")
        os.kill(site.worker.process.pid, signal.SIGTERM)
        eventually(lambda: "shutting down" in site.probes.get("/readyz").text)
        assert codes(site) == (200, 503)
        (tmp_path / "gate").touch()
        assert site.worker.process.wait(WAIT_S) == 0


@pytest.mark.proof
def test_a_worker_that_waits_for_its_broker_is_alive_but_not_ready(tmp_path):
    with probed_worker(tmp_path, url="redis://127.0.0.1:1/0") as site:
        assert codes(site) == (200, 503)
        assert metric(site, "celeriac_worker_ready") == 0


@pytest.mark.proof
@pytest.mark.parametrize(
    ("server", "pool"), [("redis", "threads"), ("rabbit", "prefork"), ("postgres", "solo"), ("redis", "asyncio")]
)
def test_metrics_on_other_brokers_and_pools(tmp_path, request, server, pool):
    with probed_worker(tmp_path, "-P", pool, url=request.getfixturevalue(f"{server}_url")) as site:
        assert site.app.send_task("shop.add", [1, 2]).get(WAIT_S) == 3
        assert metric(site, "celeriac_task_wait_seconds_count") == 1
        site.app.send_task("shop.hold", ["never"])
        eventually(lambda: metric(site, "celeriac_slots_busy") == 1)
        eventually(lambda: 'celeriac_queue_messages{queue="celery"' in site.probes.get("/metrics").text)
        assert codes(site) == (200, 200)


@pytest.mark.one_store
@pytest.mark.parametrize("server", ["sqlite", "redis"])
def test_a_rate_limited_backlog_is_not_reported_as_a_stall(request, tmp_path, server):
    with probed_worker(tmp_path, url=url_of(request, server, tmp_path)) as site:
        eventually(lambda: codes(site) == (200, 200))
        assert site.app.control.rate_limit("shop.add", "1/h", reply=True, timeout=WAIT_S, limit=1)
        for n in range(3):
            site.app.send_task("shop.add", [n, n])
        eventually(lambda: metric(site, "celeriac_queue_messages", queue="celery", state="blocked") == 2)
        time.sleep(4)  # longer than a stall
        assert codes(site) == (200, 200)
        assert metric(site, "celeriac_queue_age_seconds", queue="celery") == 0
