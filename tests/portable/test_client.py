"""Sending, waiting and administering, each from a program of its own."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from celeriac import Celeriac
from celeriac._core.model.stores.urls import parse_url
from celeriac._core.system.processes import CAN_FORK, send_signal
from celeriac._core.system.signals import Signals
from celeriac.exceptions import OperationalError
from celeriac_conformance.proxy import FaultyProxy
from support.paths import APPS, ROOT
from support.servers.ports import free_port
from support.waiting import SCALE, eventually

pytestmark = pytest.mark.slow

WAIT_S = 60.0 * SCALE
TEXT = "größe → 任务"
"""No code page of Windows has all of these."""

CLIENT = """
import asyncio
from celeriac import chord
from portable import add, app, total

assert chord([add.s(1, 2), add.s(3, 4) | add.s(5)], total.s()).delay().get(timeout=60) == 15
assert add.apply_async((1, 1), countdown=0.1).get(timeout=60) == 2
assert add.delay("\\r\\n" * 200_000, "!").get(timeout=60) == "\\r\\n" * 200_000 + "!"
assert len(app.control.ping(timeout=60, limit=1)) == 1


async def main():
    assert await (await add.adelay(2, 2)).aget(timeout=60) == 4


asyncio.run(main())
"""


class Project:
    """A folder with an app, whose name has a space and letters outside ASCII."""

    def __init__(self, folder: Path, url: str) -> None:
        self.folder = folder / "my prøject"
        self.folder.mkdir()
        shutil.copy(APPS / "portable.py", self.folder)
        backend = "sqlite:///results.db" if url.startswith("amqp") else url
        self.environment = {**os.environ, "CELERY_BROKER_URL": url, "CELERY_RESULT_BACKEND": backend}
        self.environment |= {"CELERY_APP": "portable", "QUEUE": f"queue-{uuid.uuid4().hex[:8]}"}

    def python(self, *arguments: str, code: int = 0) -> str:
        """Run a program. Return its standard output, followed by its standard error if it is meant to fail."""
        done = subprocess.run(
            [sys.executable, *arguments],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            timeout=WAIT_S,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr if code else done.stdout

    def cli(self, *arguments: str, code: int = 0) -> str:
        return self.python("-m", "celeriac", *arguments, code=code)

    @contextmanager
    def running(self, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
        with (self.folder / f"{arguments[0]}.out").open("w+", encoding="utf-8") as output:
            command = [sys.executable, "-m", "celeriac", *arguments]
            process = subprocess.Popen(
                command, cwd=self.folder, env=self.environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
            try:
                yield process
            finally:
                process.kill()
                process.wait()
                output.seek(0)
                print(output.read())


@pytest.fixture
def project(tmp_path: Path, store_url: str) -> Project:
    return Project(tmp_path, store_url)


SERVERS = ("redis", "postgres", "rabbit", "redis_tls", "rabbit_tls")
STORES = ["sqlite", *(pytest.param(name, marks=pytest.mark.proof) for name in SERVERS)]


@pytest.mark.parametrize("store_url", STORES, indirect=True)
def test_programs_send_wait_and_administer(project: Project):
    failing = project.cli("call", "portable.fail", "--args", f'["{TEXT}"]').split()[-1]
    assert project.environment["QUEUE"] in project.cli("queues")
    with project.running("worker", "--concurrency", "1") as worker:
        project.python("-c", CLIENT)
        assert TEXT in project.cli("result", failing, "--wait", "60", code=1)
        project.cli("control", "shutdown")
        assert worker.wait(WAIT_S) == 0


@pytest.mark.never_rerun
@pytest.mark.proof
@pytest.mark.parametrize("store_url", STORES[1:], indirect=True)
def test_sending_to_a_server_that_has_gone_silent_fails_and_works_again_later(store_url: str):
    url = parse_url(store_url)
    with (
        FaultyProxy((url.host, url.port)) as proxy,
        Celeriac(broker=store_url.replace(f":{url.port}", f":{proxy.port}")) as app,
    ):
        app.conf.update(broker_connection_timeout=2, task_publish_retry=False, result_backend="memory://")
        if store_url.startswith("redis"):
            app.conf.broker_transport_options = {"socket_timeout": 2}
        app.send_task("add", queue="silent")
        proxy.black_hole()
        with pytest.raises(OperationalError):
            app.send_task("add", queue="silent")
        proxy.heal()
        app.send_task("add", queue="silent")


@pytest.mark.proof
def test_beat_sends_until_it_is_stopped_and_holds_its_pid_file(project: Project):
    pidfile, log = project.folder / "beat.pid", project.folder / "beat.log"
    with project.running("beat", "--pidfile", "beat.pid", "--logfile", "beat.log", "--loglevel", "info") as beat:
        eventually(lambda: log.exists() and log.read_text(encoding="utf-8").count("often") > 1, 30.0)
        assert "already running" in project.cli("beat", "--pidfile", "beat.pid", code=73)
        send_signal(int(pidfile.read_text()), Signals.SIGTERM)
        assert beat.wait(WAIT_S) == 0
    assert not pidfile.exists()


@pytest.mark.proof
def test_a_worker_runs_an_embedded_scheduler(project: Project):
    log = project.folder / "worker.log"
    with project.running("worker", "-B", "-c", "1", "--logfile", "worker.log", "--loglevel", "info") as worker:
        eventually(lambda: log.exists() and log.read_text(encoding="utf-8").count("succeeded") > 1, 30.0)
        project.cli("control", "shutdown")
        assert worker.wait(WAIT_S) == 0


@pytest.mark.proof
def test_the_console_serves_its_scripts_and_data(project: Project):
    port = free_port()

    def get(path: str) -> tuple[str, str] | None:
        with suppress(ConnectionError), closing(HTTPConnection("127.0.0.1", port, timeout=WAIT_S)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.headers["content-type"], response.read().decode()
        return None

    project.cli("call", "portable.add", "--args", "[1, 2]")
    with project.running("console", "--port", str(port)):
        assert eventually(lambda: get("/static/main.js"), 30.0)[0].startswith("text/javascript")
        assert project.environment["QUEUE"] in get("/api/queues")[1]


@pytest.mark.proof
def test_the_pytest_plugin_runs_tasks_in_the_sandbox_and_in_a_worker(project: Project):
    (project.folder / "test_it.py").write_text(
        "def test_sandbox(celery_app, celery_sandbox):\n"
        "    result = celery_app.task(name='two')(lambda: 2).apply_async(countdown=3600)\n"
        "    assert result.get(timeout=7200) == 2\n"
        "def test_worker(celery_app, celery_worker):\n"
        "    assert celery_app.task(name='two')(lambda: 2).delay().get(timeout=60) == 2\n"
    )
    assert "2 passed" in project.python("-m", "pytest", "-q", "-p", "no:django", "test_it.py")


@pytest.mark.proof
def test_a_worker_runs_the_tasks_of_a_django_site(project: Project):
    shutil.copytree(APPS / "django_site", project.folder, dirs_exist_ok=True)
    project.environment["CELERY_APP"] = "mysite"
    program = (
        "import django, mysite; django.setup()\n"
        "from django.core.cache import cache\n"
        "from reports.tasks import heartbeat\n"
        "heartbeat.delay().get(timeout=120)\n"
        "assert cache.get('heartbeat')\n"
    )
    with project.running("worker", "--concurrency", "1") as worker:
        project.python("-c", program)
        project.cli("control", "shutdown")
        assert worker.wait(WAIT_S) == 0


@pytest.mark.proof
@pytest.mark.parametrize("command", ["--help", "queues", "queues --json", "report"])
def test_a_command_whose_reader_has_gone_ends_quietly(project: Project, command: str):
    project.cli("call", "portable.add", "--args", "[1, 2]")
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as output:
        done = subprocess.run(
            [sys.executable, "-m", "celeriac", *command.split()],
            cwd=project.folder,
            env=project.environment,
            stdout=output,
            stderr=subprocess.PIPE,
            timeout=WAIT_S,
            check=False,
        )
    assert (done.returncode, done.stderr) == (1, b"")


@pytest.mark.proof
def test_the_compatibility_package_imports_and_sends(project: Project):
    pytest.importorskip("kombu")
    project.environment["PYTHONPATH"] = str(ROOT / "shim" / "src")
    program = (
        "import celery.apps.worker, celery.beat, celery.bin.celery, celery.platforms, celery.utils.debug\n"
        "print(celery.Celery().send_task('portable.add', (1, 2)).state)"
    )
    assert project.python("-c", program).split()[-1] == "PENDING"


@pytest.mark.skipif(CAN_FORK, reason="this system has these features")
@pytest.mark.parametrize(
    "command",
    ["beat --detach", "worker --detach", "beat --uid 1", "events --gid 1", "beat --umask 027", "multi start a"],
)
def test_a_posix_only_command_is_refused_in_one_line_with_the_alternative(project: Project, command: str):
    (line,) = project.cli(*command.split(), code=2).splitlines()
    assert " is not available on Windows; " in line
