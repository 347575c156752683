"""`celeriac doctor` with the compatibility package, beside the add-ons of this environment."""

from __future__ import annotations

from pathlib import Path

import pytest

from shim.conftest import PYTHON
from support.doctor import assert_marked_lines, doctor, messages, write
from support.processes import run_python

pytestmark = pytest.mark.slow

NAMES = """
from typing import TYPE_CHECKING
import celery.worker.loops  # error: celery.worker.loops is not available: use a bootstep
import celery as queue
from celery import Celery, Task as Base
from celery.utils.log import get_task_logger

if TYPE_CHECKING:
    from celery.worker import pidbox
if hasattr(Base, "Strategy"):
    Base.Strategy
try:
    from celery.worker import heartbeat
except ImportError:
    heartbeat = None

celery.worker.loops.asynloop, heartbeat.Heart, queue.states.SUCCESS
queue.concurrency.asynpool  # error: celery.concurrency.asynpool
Base.start_strategy  # error: celery.Task.start_strategy
POOL = "celery.events.cursesmon:CursesMonitor"  # error: celery.events.cursesmon
get_task_logger("celery.worker.pidbox")
mock.patch("celery.worker.pidbox.Pidbox")  # error: celery.worker.pidbox
mock.patch("celery.app.task.denied_join_result")  # warning: has no effect
from celery.schedules import timedelta
from celery.bin.worker import detach  # error: celery.bin.worker.detach is not available: run the command `worker` with --detach
from celery.app.base import AppPickler  # error: pickle or print the app itself
from celery.exceptions import RetryTaskError
from celery.worker.state import REVOKES_MAX, should_stop  # error: should_stop is not available: use the signal
queue.platforms.DaemonContext.open  # error: use detached()
mock.patch("celery.worker.state.REVOKES_MAX", 5)  # warning: has no effect
try:
    from celery.platforms import check_privileges, detached  # warning: the fallback does not run
except ImportError:
    check_privileges = None
mock.patch("celery.app.task.Task.request"), mock.patch("celery.current_app.send_task")
celery = Celery()
celery.conf, celery.send_task

class MailTask(Base):
    def on_failure(self, *args):
        self.update_state(state="DECLINED")
        MailTask().delay()
"""


def install(folder: Path, name: str, version: str, record: str = "", requires: str = "other") -> None:
    info = folder / f"{name}-{version}.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text(f"Name: {name}\nVersion: {version}\nRequires-Dist: {requires}\n")
    (info / "RECORD").write_text(record)


def test_refused_names_are_found_in_the_project_and_in_packages_that_depend_on_celery(tmp_path):
    site = tmp_path / "site-packages"
    install(site, "addon", "1", "addon.py,,", requires="celery[redis]>=5")
    install(site, "unrelated", "1", "unrelated.py,,", requires="celery-once")
    write(
        site, addon="from celery.worker import loops  # warning: not available", unrelated="import celery.worker.loops"
    )
    write(tmp_path, shop=NAMES)
    findings = doctor(tmp_path, "-A shop doctor --json", 1, PYTHON, PYTHONPATH=str(site))
    assert_marked_lines(tmp_path, findings)


@pytest.mark.parametrize(
    ("package", "difference"),
    [("dvc_task", "DVC's queue of experiments does not work"), ("celery_redis_prometheus", "leaves out delayed tasks")],
)
def test_an_installed_package_that_is_known_to_differ_is_named(tmp_path, package, difference):
    site = tmp_path / "site-packages"
    assert messages(doctor(tmp_path, "doctor --json", 0, PYTHON, PYTHONPATH=str(site)), "install") == ""

    install(site, package, "1", requires="celery")
    said = messages(doctor(tmp_path, "doctor --json", 0, PYTHON, PYTHONPATH=str(site)), "install")
    assert said.startswith(f"warning: {package.replace('_', '-')} is installed")
    assert difference in said


@pytest.mark.parametrize(
    ("version", "is_too_old"),
    [("4.4.7", True), ("5.2.7+celeriac.0.1.0", True), ("5.3.0rc1", False), ("5.10.0+celeriac.0.1.0", False)],
)
def test_a_celery_that_reads_typed_values_as_dicts_gets_a_warning(tmp_path, version, is_too_old):
    site = tmp_path / "site-packages"
    install(site, "celery", version)
    said = messages(doctor(tmp_path, "doctor --json", PYTHONPATH=str(site)), "install")
    assert ("to Celery 5.3 or later first" in said) == is_too_old


def test_defaults_that_the_package_restores_are_not_listed_and_a_misspelled_setting_is_located(tmp_path):
    shop = "from celery import Celery\napp = Celery(broker='memory://', config_source='config')"
    write(tmp_path, shop=shop, config="\ntask_serialiser = 'json'  # warning: did you mean task_serializer")
    findings = doctor(tmp_path, "-A shop doctor --json", 0, PYTHON)
    assert_marked_lines(tmp_path, findings)
    assert "task_acks_late" in messages(findings, "setting")
    for restored in ("task_unknown", "result_backend", "worker_shutdown_grace_s"):
        assert restored not in messages(findings, "setting")


@pytest.mark.parametrize("damage", ["installed twice", "changed"])
def test_a_package_that_is_partly_overwritten_is_an_error(tmp_path, damage):
    """tests/ecosystem/test_installing.py has pip do this."""
    site = tmp_path / "site-packages"
    version = "5.7.0+celeriac.0.1.0.dev3950.g1a2b3c4d5"
    install(site, "celery", version, "celery/beat.py,sha256=0,1" if damage == "changed" else "")
    if damage == "installed twice":
        install(site, "celery", "5.6.3")
    findings = doctor(tmp_path, "doctor --json", 1, PYTHON, PYTHONPATH=str(site))
    assert "mixed with Celery" in messages(findings, "install")


@pytest.mark.proof
def test_a_backend_that_needs_django_to_be_set_up_does_not_end_the_check(tmp_path):
    """django-celery-results 2.6 defines its models when its backend is imported."""
    shop = "from celery import Celery\napp = Celery(broker='memory://', backend='django-db')"
    write(tmp_path, config="CELERY_RESULT_BACKEND = 'django-db'", shop=shop)
    doctor(tmp_path, "doctor", 0, PYTHON)
    doctor(tmp_path, "upgrade settings config.py", 0, PYTHON)
    assert "settings are not configured" in messages(doctor(tmp_path, "-A shop doctor --json", 1, PYTHON), "server")


@pytest.mark.parametrize("broken", ["billing", "settings"])
def test_the_cause_of_a_failed_django_setup_is_reported(tmp_path, broken):
    shop = """
        from celery import Celery
        app = Celery(broker="amqp://127.0.0.1:1//", backend="django-db")
        app.config_from_object("django.conf:settings", namespace="CELERY")
    """
    write(tmp_path, shop=shop, settings="INSTALLED_APPS = ['django_celery_results', 'billing']")
    write(tmp_path, **{broken: "import absent_library  # error: No module named 'absent_library'"})
    findings = doctor(tmp_path, "-A shop doctor --json", 1, PYTHON, DJANGO_SETTINGS_MODULE="settings")
    assert_marked_lines(tmp_path, findings)


VALID_IN_CELERY = """
from celery.schedules import crontab
from celery import Celery

app = Celery("shop", broker="memory://")
app.conf.beat_schedule = {"nightly": {"task": "shop.pay", "schedule": crontab(hour=2)}}  # warning: minute=0

@app.task(bind=True, retry_backoff=True, burst=3)  # warning: it needs autoretry_for
def pay(self):
    return self.request.retries or self.retry()

if __name__ == "__main__":
    pay.delay()
    print(pay.apply().get())
"""


def test_mistakes_that_celery_accepts_are_reported_but_cause_no_python_warning(tmp_path):
    write(tmp_path, shop=VALID_IN_CELERY)
    done = run_python(["-W", "error", "shop.py"], cwd=tmp_path, python=PYTHON)
    assert (done.stdout, done.stderr) == ("1\n", "")
    findings = doctor(tmp_path, "-A shop doctor --no-servers --json", python=PYTHON)
    assert_marked_lines(tmp_path, [finding for finding in findings if finding["file"] == "shop.py"])
