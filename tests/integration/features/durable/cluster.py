"""Real workers for the tasks of `durable_jobs`."""

from __future__ import annotations

import json
import runpy
import shutil
from types import SimpleNamespace

import pytest

from celeriac._core.wire.serialization.registry import enable_insecure_serializers, unregister
from celeriac._features.durable.journals.views import read_journal
from support.databases import new_url
from support.paths import APPS
from support.signers import make_signer
from support.waiting import WAIT_S, eventually
from support.workers import Site


@pytest.fixture
def cluster(store, tmp_path, monkeypatch, request):
    """The tasks of `durable_jobs`, or of the test module's `JOBS`, and a function that starts a worker for them."""
    module = getattr(request.module, "JOBS", "durable_jobs")
    if store in ("redis", "rabbit"):
        broker, backend = request.getfixturevalue(f"{store}_url"), request.getfixturevalue("redis_url")
        monkeypatch.setenv("STATE_BACKEND", backend)
    elif store == "filesystem":
        broker, backend = f"filesystem://{tmp_path}/queues", new_url(request, "sqlite", tmp_path)
    else:
        broker = backend = new_url(request, store, tmp_path)
    monkeypatch.setenv("CELERY_BROKER_URL", broker)
    monkeypatch.setenv("CELERY_RESULT_BACKEND", backend)
    jobs = SimpleNamespace(**runpy.run_path(shutil.copy(APPS / f"{module}.py", tmp_path), run_name=module))
    site = Site(tmp_path, module, client=jobs.app)

    def start(*options):
        return site.start_worker("-c", "2", "-n", f"w{len(site.workers)}", *options)

    yield jobs, start
    site.close()


@pytest.fixture
def signing(is_signed, tmp_path, monkeypatch):
    """The settings with which `cluster`, if it is requested later, accepts only signed messages."""
    if is_signed:
        pytest.importorskip("cryptography", reason="signing needs cryptography")
        monkeypatch.setenv("SIGNING_SETTINGS", json.dumps(make_signer(tmp_path, "shop").settings()))
    yield
    if is_signed:
        unregister("auth")
        enable_insecure_serializers()


def waits_at(jobs, result, name):
    def is_there():
        journal = read_journal(jobs.app, result.id)
        return journal and journal.wait and journal.wait.name == name

    eventually(is_there, WAIT_S)
