"""Clients in other languages. The programs are those of the guide."""

import json
import re
import subprocess
from urllib.parse import urlsplit

import pytest

from celeriac import Celeriac
from ecosystem.conftest import PROJECTS, install_npm, require_program, unavailable
from support.paths import ROOT
from support.projects import SampleProject
from support.waiting import SCALE

GUIDE = (ROOT / "docs/extending/other-languages.md").read_text(encoding="utf-8")
PROGRAMS = {
    name: text
    for text, name in re.findall(r"^```\w+\n((?:<\?php )?// (\S+)\n.*?)^```", GUIDE, re.MULTILINE | re.DOTALL)
}
ADDRESS = "redis://localhost:6379/0"


class Clients:
    """Runs the guide's programs against one broker and one result store."""

    def __init__(self, site, broker, backend):
        self.site, self.broker, self.backend = site, broker, backend

    def command(self, name, edits=()):
        text = PROGRAMS[name]
        for old, new in edits:
            assert old in text
            text = text.replace(old, new)
        text = text.replace(ADDRESS, self.broker, 1).replace(ADDRESS, self.backend)
        file = self.site.folder / name
        file.write_text(text.replace('"localhost", 6379', f'"127.0.0.1", {urlsplit(self.backend).port}'))
        if name.endswith(".php"):
            require_program("php", "php-cli php-redis")
            if "redis" not in subprocess.check_output(["php", "-m"], text=True).split():
                unavailable("PHP's redis extension is missing (on Debian and Ubuntu: apt-get install php-redis)")
            return ["php", str(file)]
        packages = install_npm("node", "celery-node@0.5.9", "celery-ts@1.2.3", "node-celery@0.2.8", "redis@2.8.0")
        return ["env", f"NODE_PATH={packages}", "node", "--no-deprecation", str(file)]

    def run(self, name, *edits, fails=False):
        done = subprocess.run(
            self.command(name, edits), capture_output=True, text=True, timeout=60 * SCALE, check=False
        )
        assert bool(done.returncode) == fails, f"{done.stdout}{done.stderr}{self.site.log('worker')}"
        return (done.stdout + done.stderr).strip()


def serve(folder, broker, backend):
    with SampleProject(
        PROJECTS / "clients", folder, None, {"CELERY_BROKER_URL": broker, "CELERY_RESULT_BACKEND": backend}
    ) as site:
        site.start_worker("tasks")
        site.wait_for(lambda: " ready" in site.log("worker"))
        yield Clients(site, broker, backend)


@pytest.fixture(scope="module")
def on_redis(tmp_path_factory, redis_server):
    yield from serve(tmp_path_factory.mktemp("clients"), redis_server.url(), redis_server.url())


@pytest.fixture
def on_rabbitmq(tmp_path, rabbit_url, redis_server):
    yield from serve(tmp_path, rabbit_url, redis_server.url())


@pytest.mark.parametrize("program", ["celery-node.js", "celery-ts.js", "node-celery.js", "send.php"])
def test_a_client_sends_a_task_and_reads_its_result(on_redis, program):
    assert on_redis.run(program) == "5"


@pytest.mark.parametrize("program", ["celery-node.js", "celery-ts.js"])
def test_a_client_sends_through_rabbitmq(on_rabbitmq, program):
    assert on_rabbitmq.run(program) == "5"


@pytest.mark.parametrize(("program", "fails"), [("celery-node.js", True), ("send.php", True), ("celery-ts.js", False)])
def test_a_client_sees_the_error_of_a_task(on_redis, program, fails):
    assert "TypeError" in on_redis.run(program, ("[2]", '["2"]'), fails=fails)


def test_php_sends_no_arguments_and_an_eta(on_redis):
    eta = "2020-01-02T03:04:05+00:00"
    printed = on_redis.run(
        "send.php",
        ('"lang" =>', f'"eta" => "{eta}", "lang" =>'),
        ("echo wait_for", "echo json_encode(wait_for"),
        ('"tasks.add", [2], ["y" => 3]))', '"tasks.describe")))'),
    )
    assert json.loads(printed) == {"args": [], "kwargs": [], "eta": eta}


def test_a_worker_in_node_runs_a_task_that_python_sends(on_redis):
    command = on_redis.command("celery-node-worker.js")
    with (
        subprocess.Popen(command, stdout=subprocess.DEVNULL) as worker,
        Celeriac(broker=on_redis.broker, set_as_current=False) as app,
    ):
        try:
            assert app.send_task("node.multiply", [6, 7], queue="node").get(timeout=30 * SCALE) == 42
        finally:
            worker.kill()
