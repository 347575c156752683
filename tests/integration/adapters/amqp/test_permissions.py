"""A worker whose RabbitMQ user has only the permissions that a Celery worker needs."""

from __future__ import annotations

from pathlib import Path

import pytest

from celeriac import Celeriac
from support.servers.rabbit import Vhost
from support.waiting import eventually
from support.workers import Worker, lines

pytestmark = pytest.mark.slow

RIGHTS = r"^(celery|amq\.default|celeryev.*|.*\.pidbox)$"
JOBS = """
import time
from pathlib import Path

from celeriac import Celeriac

app = Celeriac("jobs", broker={url!r}, broker_transport_options={{"amqp_relay_s": 0.3}})


@app.task(bind=True)
def note(self, name, not_before=0.0, retries=0, until=""):
    while until and not Path(until).exists():
        time.sleep(0.05)
    if self.request.retries < retries:
        raise self.retry(countdown=2)
    with Path("noted").open("a") as file:
        file.write(f"{{name}} {{time.time() >= not_before}}\\n")
"""


@pytest.mark.never_rerun
def test_a_worker_with_limited_permissions_runs_tasks_and_logs_each_limitation_once(
    rabbit_vhost: Vhost, tmp_path: Path
) -> None:
    server, user = rabbit_vhost.server, f"narrow-{rabbit_vhost.name}"
    server.make_user(user)
    server.allow(user, rabbit_vhost.name, RIGHTS, RIGHTS, RIGHTS)
    url = rabbit_vhost.url(user=user)
    (tmp_path / "jobs.py").write_text(JOBS.format(url=url))
    worker = Worker(tmp_path, "-c", "1", "-Q", "forbidden,celery", "-E")
    try:
        with Celeriac("client", broker=url, set_as_current=False) as app:
            worker.ready()
            app.send_task("jobs.note", ["long"], {"until": "go"})
            eventually(lambda: "there is no hold queue for celery" in worker.output(), 20)
            (tmp_path / "go").touch()
            for _ in range(3):
                app.send_task("jobs.unknown")
            due = app.now().timestamp() + 2
            app.send_task("jobs.note", ["later", due], countdown=2)
            app.send_task("jobs.note", ["retried", due], {"retries": 1})
            app.send_task("jobs.note", ["plain"])
            eventually(lambda: len(lines(tmp_path / "noted")) == 4, 20)
            assert sorted(lines(tmp_path / "noted")) == ["later True", "long True", "plain True", "retried True"]
            assert len(app.control.ping(timeout=20, limit=1)) == 1
        assert worker.stop() == 0
        output = worker.output()
        for once in (
            "queue forbidden cannot be consumed:",
            "access to exchange 'forbidden'",
            "messages of unknown tasks cannot be parked",
            "delayed tasks of queue celery wait in a worker",
            "there is no hold queue for celery",
        ):
            assert output.count(once) == 1, output
        assert "does not answer" not in output
        eventually(lambda: len(rabbit_vhost.look("celery")) == 3, 10)  # the unknown tasks are not lost
    finally:
        worker.kill_all()
        server.drop_user(user)
