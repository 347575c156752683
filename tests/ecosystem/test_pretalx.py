"""pretalx on Redis, through its own pages and commands, on Celery and on the compatibility package."""

import json
import re
import zipfile

import pytest

from ecosystem.conftest import PROJECTS, install_python, install_with_shim
from support.projects import SampleProject
from support.servers.ports import free_port
from support.waiting import SCALE, eventually

pytestmark = pytest.mark.timeout(1200 * SCALE)

PINS = ("pretalx[redis]==2025.2.2", "celery==5.5.3", "aiosmtpd==1.4.6")


def open_site(project, folder, python, **environment):
    places = {"PRETALX_DATA_DIR": str(folder), "PRETALX_FILESYSTEM_STATIC": str(folder / "static")}
    return SampleProject(project, folder, python, places | environment)


@pytest.fixture(scope="module")
def installation(tmp_path_factory):
    """A folder with the database and the static files, which take minutes to make."""
    answers = {
        "DJANGO_SUPERUSER_EMAIL": "orga@conf.test",
        "DJANGO_SUPERUSER_PASSWORD": "a password for tests",
        "PRETALX_INIT_ORGANISER_NAME": "Organiser",
        "PRETALX_INIT_ORGANISER_SLUG": "organiser",
    }
    python = install_python("pretalx-celery", *PINS)
    with open_site(PROJECTS / "pretalx", tmp_path_factory.mktemp("pretalx"), python, **answers) as site:
        for command in ("migrate", "collectstatic", "init"):
            site.run("-m", "pretalx", command, "--noinput")
    return site.folder


@pytest.fixture(params=["celery", "shim"])
def site(request, installation, tmp_path, redis_url, monkeypatch):
    monkeypatch.setenv("CELERY_SHIM_VERSION", "5.5.3")  # pretalx requires celery~=5.5.0
    python = {"celery": install_python, "shim": install_with_shim}[request.param](f"pretalx-{request.param}", *PINS)
    port = str(free_port())
    environment = {
        "PRETALX_CELERY_BACKEND": redis_url,
        "PRETALX_CELERY_BROKER": redis_url,
        "PRETALX_LOGGING_EMAIL": "admin@conf.test",
        "PRETALX_MAIL_HOST": "127.0.0.1",
        "PRETALX_MAIL_PORT": port,
    }
    with open_site(installation, tmp_path, python, **environment) as site:
        site.start("mail", "mail_server.py", port)
        yield site


def test_mail_images_exports_and_periodic_tasks_have_their_effects(site):
    assert "queued: 6\n" in site.run("-m", "pretalx", "shell", "--unsafe-disable-scopes", "-c", "import organiser")
    site.run("-m", "pretalx", "runperiodic")
    assert "pretalx.W002" not in site.run("-m", "pretalx", "check", "--deploy")  # "Could not connect to celery broker"
    site.start("worker", "-m", "celery", "-A", "pretalx.celery_app", "worker", "-c", "1", "-l", "info")
    # The six tasks above, and the periodic one with the mail that it sends. One of them fails.
    eventually(lambda: site.wait_for(lambda: True) and site.log("worker").count("] succeeded in") == 7, 200)
    site.processes["worker"].terminate()
    assert site.processes["worker"].wait(60 * SCALE) == 0

    admin, busy, orga, speaker = sorted(map(json.loads, (site.folder / "delivered").read_text().splitlines()))
    assert [busy[:2], speaker[:2]] == [["busy@conf.test", "Grüße"], ["speaker@conf.test", "Grüße"]]
    assert site.log("worker").count("retry: Retry in 1s") == 1
    assert orga[:2] == ["orga@conf.test", "News from your content system"]
    # pretalx's receiver of task_failure reports the task's exception, its place and its arguments.
    assert re.search(r"(?s)was SendMailException .* at \S+/common/mail.py:.*kwargs: {'to': \['nobody@", admin[2])

    assert "conf/conf/schedule/index.html" in zipfile.ZipFile(site.folder / "htmlexport" / "conf.zip").namelist()
    # Both uploads are gone: one was replaced, and the other converted, with two thumbnails.
    assert [file.suffix for file in (site.folder / "media").rglob("*.*")] == [".webp"] * 3
