"""Mayan EDMS as it is usually deployed: RabbitMQ, results on Redis, Gunicorn with gevent, and django-celery-beat.

The same test runs on Celery, which shows that the expected values are Celery's.
"""

import json
import re
import sqlite3
from contextlib import closing

import httpx
import pytest

from ecosystem.conftest import PROJECTS, install_python, install_with_shim, require_program
from support.projects import SampleProject
from support.servers.ports import free_port
from support.waiting import SCALE

WAIT_S = 300
"""Mayan is slow to start."""

pytestmark = pytest.mark.timeout(1200 * SCALE)

PASSWORD = "password-for-tests"
WORKER = "-A mayan worker --concurrency=1 -n mayan@test -l info -Ofair --max-memory-per-child=500000"


@pytest.fixture(params=["celery", "shim"])
def python(request, monkeypatch):
    require_program("tesseract", "tesseract-ocr")
    require_program("exiftool", "libimage-exiftool-perl")
    # python-ldap is compiled, and needs libldap2-dev and libsasl2-dev.
    if request.param == "celery":
        return install_python("mayan-celery", "mayan-edms==4.12.2", "celery[redis]")
    monkeypatch.setenv("CELERY_SHIM_VERSION", "5.6.3")  # Mayan pins this version
    return install_with_shim("mayan", "mayan-edms==4.12.2")


@pytest.fixture
def site(python, tmp_path, rabbit_url, redis_url):
    options = {"timeout": 120, "transaction_mode": "IMMEDIATE", "init_command": "PRAGMA synchronous=OFF"}
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "mayan.db"), "OPTIONS": options}
    environment = {
        "MAYAN_AUTOADMIN_PASSWORD": PASSWORD,
        "MAYAN_CELERY_BROKER_URL": rabbit_url,
        "MAYAN_CELERY_RESULT_BACKEND": redis_url,
        "MAYAN_DATABASES": json.dumps({"default": database}),
        "MAYAN_MEDIA_ROOT": str(tmp_path / "media"),
        "MAYAN_STORAGE_TEMPORARY_DIRECTORY": str(tmp_path),
    }
    with SampleProject(PROJECTS / "mayan", tmp_path, python, environment) as site:
        site.start("setup", str(python.with_name("mayan-edms.py")), "common_initial_setup", "--no-dependencies")
        assert site.processes["setup"].wait(600 * SCALE) == 0, site.log("setup")
        del site.processes["setup"]
        site.start("worker", "-m", "celery", *WORKER.split())
        site.start("beat", "-m", "celery", "-A", "mayan", "beat", "--pidfile=", "-l", "info")
        yield site


@pytest.fixture
def api(site):
    address = f"127.0.0.1:{free_port()}"
    site.start("server", "-m", "gunicorn", "-b", address, "-kgevent", "-t0", "--no-control-socket", "mayan.wsgi")
    site.wait_for(lambda: "Listening at" in site.log("server") and "mayan@test ready" in site.log("worker"), WAIT_S)
    with httpx.Client(base_url=f"http://{address}/api/v4", auth=("admin", PASSWORD), timeout=150 * SCALE) as api:
        yield api


def column(site, sql):
    with closing(sqlite3.connect(site.folder / "mayan.db", timeout=120)) as database:
        return [value for (value,) in database.execute(sql)]


def count_events(site, name):
    return column(site, f"SELECT count(*) FROM actstream_action WHERE verb LIKE '%.{name}'")[0]


def test_documents_from_an_upload_and_a_watched_folder_are_processed(site, api):
    site.run("scan.py", "upload.tiff", "INVOICE", "PAYMENT")
    data, files = {"arguments": '{"document_type_id": 1}'}, {"file": (site.folder / "upload.tiff").read_bytes()}
    api.post("/sources/1/actions/document_upload/execute/", data=data, files=files).raise_for_status()
    # Each of these events is recorded by the body of a chord.
    site.wait_for(lambda: count_events(site, "document_version_finish") == 1, WAIT_S)
    site.wait_for(lambda: count_events(site, "document_file_finished") == 1, WAIT_S)

    # The view waits for the result of a task.
    resize = {"transformation_0_name": "resize", "transformation_0_argument__width": 100}
    assert api.get("/documents/1/files/1/pages/2/image/", params=resize).headers["Content-Type"] == "image/jpeg"
    site.wait_for(lambda: re.search(r"image_generate\S+ succeeded", site.log("worker")), WAIT_S)

    # The running scheduler must notice the periodic task of a new source.
    (site.folder / "watched").mkdir()
    site.run("scan.py", "watched/letter.tiff", "LETTER")
    folder = {"folder_path": str(site.folder / "watched"), "document_type_id": 1, "interval": 10, "uncompress": "n"}
    backend = "mayan.apps.source_watch_folders.source_backends.SourceBackendWatchFolder"
    source = {"label": "Scanner", "backend_path": backend, "backend_data": json.dumps(folder)}
    api.post("/sources/", json=source).raise_for_status()
    site.wait_for(lambda: count_events(site, "document_version_finish") == 2, WAIT_S)
    texts = column(site, "SELECT content FROM ocr_documentversionpageocrcontent ORDER BY document_version_page_id")
    assert [text.strip() for text in texts] == ["INVOICE", "PAYMENT", "LETTER"]
    site.wait_for(lambda: api.get("/search/documents.document/?q=payment").json()["count"] == 1, WAIT_S)

    assert "ocr_slow" in site.run("-m", "celery", "-A", "mayan", "inspect", "active_queues", "--timeout=15")
    assert not re.findall(r".*(?:ERROR|CRITICAL)/.*", site.log("worker") + site.log("beat"))
    for name in ("beat", "worker"):
        site.processes[name].terminate()
        assert site.processes[name].wait(60 * SCALE) == 0
