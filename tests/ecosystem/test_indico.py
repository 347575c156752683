"""Indico on PostgreSQL and Redis through its own commands, on Celery as the control and on the compatibility package."""

import json
import re
import shutil

import pytest

from ecosystem.conftest import PROJECTS, fetch_python, install_on, script
from support.projects import SampleProject
from support.servers.ports import free_port
from support.servers.sql import sql
from support.waiting import SCALE

pytestmark = pytest.mark.timeout(1200 * SCALE)


@pytest.fixture(params=["celery", "shim"])
def site(request, tmp_path, postgres_server, redis_url, monkeypatch):
    monkeypatch.setenv("CELERY_SHIM_VERSION", "5.6.3")  # Indico pins this version
    python = install_on(request.param, "indico", "indico==3.3.14", "aiosmtpd==1.4.6", interpreter=fetch_python("3.12"))
    database = postgres_server.new_database()
    for extension in ("unaccent", "pg_trgm"):
        sql(database, f"CREATE EXTENSION {extension}")
    port = free_port()
    config = {
        "SQLALCHEMY_DATABASE_URI": f"postgresql://{database.partition('://')[2]}",
        "SECRET_KEY": b"a key for tests, of some length",
        "BASE_URL": "http://conf.test",
        "CELERY_BROKER": redis_url,
        "REDIS_CACHE_URL": redis_url,
        "SMTP_SERVER": ("127.0.0.1", port),
        "NO_REPLY_EMAIL": "noreply@conf.test",
        "SUPPORT_EMAIL": "support@conf.test",
        "STORAGE_BACKENDS": {"default": f"fs:{tmp_path}"},
        "DEFAULT_TIMEZONE": "Europe/Zurich",
        "DEFAULT_LOCALE": "en_GB",
        **dict.fromkeys(["CACHE_DIR", "TEMP_DIR", "LOG_DIR"], str(tmp_path)),
    }
    environment = {"INDICO_CONFIG": str(tmp_path / "indico.conf"), "C_FORCE_ROOT": "1"}
    with SampleProject(PROJECTS / "indico", tmp_path, python, environment) as site:
        (tmp_path / "indico.conf").write_text("".join(f"{name} = {value!r}\n" for name, value in config.items()))
        shutil.copy(next(python.parents[1].glob("lib/*/*/indico/logging.yaml.sample")), tmp_path / "logging.yaml")
        site.start("mail", str(PROJECTS / "pretalx" / "mail_server.py"), str(port))
        site.run(script(python, "indico"), "db", "prepare")
        yield site


def test_mail_is_sent_and_retried_and_beats_first_task_is_in_indicos_log(site):
    indico = script(site.python, "indico")
    site.start("worker", indico, "celery", "worker", "-B", "-c", "1")
    site.run("send_mail.py")
    delivered = site.folder / "delivered"
    site.wait_for(lambda: delivered.read_text().count("Welcome") == 2, 200)
    assert sorted(json.loads(line)[:2] for line in delivered.read_text().splitlines()) == [
        ["busy@conf.test", "Grüße"],
        ["speaker@conf.test", "Grüße"],
    ]
    # The worker's default level would hide these lines, but Indico keeps the root logger at its own.
    site.wait_for(lambda: re.search(r"Task heartbeat\[\S+\] succeeded", site.log("celery")))
    assert "Could not send email" in site.log("indico")
    assert "is not locked" in site.run(indico, "celery", "unlock", "heartbeat")
    site.processes["worker"].terminate()
    assert site.processes["worker"].wait(60 * SCALE) == 0
