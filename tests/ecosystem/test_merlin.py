"""Merlin on Redis through its own commands, on Celery as the control and on the compatibility package."""

import json
from urllib.parse import urlsplit

import pytest
import redis

from ecosystem.conftest import PROJECTS, install_on, path_with, script
from support.projects import SampleProject
from support.waiting import SCALE, eventually

pytestmark = pytest.mark.timeout(600 * SCALE)

FERNET_PREFIX = b"gAAAA"


@pytest.mark.parametrize("library", ["celery", "shim"])
def test_a_study_runs_past_failures_with_encrypted_results(tmp_path, redis_url, library):
    python = install_on(library, "merlin", "merlin==1.13.0", "setuptools<81")  # it imports pkg_resources
    merlin = script(python, "merlin")
    url = urlsplit(redis_url)
    server = {"name": "redis", "server": url.hostname, "port": url.port, "db_num": int(url.path[1:])}
    results = {**server, "encryption_key": str(tmp_path / "key")}
    with SampleProject(
        PROJECTS / "merlin", tmp_path, python, {"PATH": path_with(python), "HOME": str(tmp_path)}
    ) as site:
        (tmp_path / "app.yaml").write_text(json.dumps({"broker": server, "results_backend": results}))
        site.run(merlin, "run", "study.yaml")
        site.start("worker", merlin, "run-workers", "study.yaml")  # it leaves the worker in its process group
        eventually((tmp_path / "all.txt").exists, 90)
        assert (tmp_path / "all.txt").read_text() == "hello\nhola\n"
        assert "IndexError: " in site.run("failed_header.py").splitlines()[-1]
        assert "celery@greeter." in site.run(merlin, "query-workers")
        site.run(merlin, "stop-workers")
        eventually(lambda: "celery@greeter." not in site.run(merlin, "query-workers"), 60)
    with redis.Redis.from_url(redis_url) as client:
        stored = client.mget(client.keys("celery-task-meta-*"))
    assert stored
    assert all(value.startswith(FERNET_PREFIX) for value in stored)
