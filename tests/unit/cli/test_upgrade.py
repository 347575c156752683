"""`celeriac upgrade settings`: what becomes of a configuration that was written for Celery."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from celeriac.cli import main

CELERY_3 = """
BROKER_URL = "redis://localhost:6379/0"
BROKER_POOL_LIMIT = 10
CELERY_ENABLE_UTC = True
CELERY_TASK_SERIALIZER = "json"
CELERYD_PREFETCH_MULTIPLIER = 1
CELERY_EVENT_QUEUE_DURABLE = True
ADMINS = ("ann@example.org",)
"""

DJANGO = """
import beside
SECRET_KEY = "x"
BASE_DIR = __file__
DATABASES = {}
CELERY_BROKER_URL = "redis://:password@localhost"
CELERY_TIMEZONE = "Europe/Oslo"
CELERY_BROKER_CONNECTION_RETRY_ON_STARTUP = True
"""

CLASSES = """
class Good:
    broker_url = "amqp://"
    result_backend = "rpc://"
    task_acks_late = True

class Bad:
    broker_url = "carrier-pigeon://loft"
    task_acks_lte = True
    task_always_eager = "False"
    CELERYD_CONCURRENCY = 4

a_dict = {"broker_url": "memory://", "own_thing": 1}
"""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with configurations, from which the program is called."""
    (tmp_path / "celeryconfig.py").write_text(CELERY_3)
    (tmp_path / "mysite").mkdir()
    (tmp_path / "mysite" / "settings.py").write_text(DJANGO)
    (tmp_path / "mysite" / "beside.py").write_text("")
    (tmp_path / "conf_of_upgrade.py").write_text(CLASSES)
    (tmp_path / "broken.py").write_text("import no_such_package")
    monkeypatch.chdir(tmp_path)
    for name in ("CELERY_BROKER_URL", "CELERY_RESULT_BACKEND"):
        monkeypatch.delenv(name, raising=False)
    return tmp_path


def verdicts(capsys: pytest.CaptureFixture[str], *words: str) -> tuple[int, dict[str, str]]:
    """The exit code, and what becomes of each setting."""
    code = main(["upgrade", "settings", "--json", *words])
    return code, {one["written"]: one["verdict"] for one in json.loads(capsys.readouterr().out)["settings"]}


def test_a_file_of_celery_3_is_sorted_by_what_becomes_of_each_setting(capsys):
    assert verdicts(capsys, "celeryconfig.py") == (
        1,
        {
            "BROKER_URL": "used",
            "BROKER_POOL_LIMIT": "moot",
            "CELERY_ENABLE_UTC": "used",
            "CELERY_TASK_SERIALIZER": "used",
            "CELERYD_PREFETCH_MULTIPLIER": "used",
            "CELERY_EVENT_QUEUE_DURABLE": "later",
            "ADMINS": "own",
        },
    )


def test_in_settings_of_django_only_names_with_celery_in_front_count(capsys):
    code, found = verdicts(capsys, "mysite/settings.py")
    assert code == 0
    assert found == {
        "CELERY_BROKER_URL": "used",
        "CELERY_TIMEZONE": "used",
        "CELERY_BROKER_CONNECTION_RETRY_ON_STARTUP": "used",
    }
    _, found = verdicts(capsys, "mysite/settings.py", "--namespace", "")
    assert found["SECRET_KEY"] == "own"


@pytest.mark.parametrize("source", ["conf_of_upgrade:Good", "conf_of_upgrade.Good", "conf_of_upgrade.py:Good"])
def test_a_class_in_a_module_or_file_can_move(source: str, capsys):
    assert verdicts(capsys, source) == (0, dict.fromkeys(("broker_url", "result_backend", "task_acks_late"), "used"))


def test_all_refused_settings_are_reported_together_with_their_fixes(capsys):
    assert main(["upgrade", "settings", "conf_of_upgrade:Bad"]) == 1
    text = capsys.readouterr().out
    for words in (
        "CELERYD_CONCURRENCY -> worker_concurrency",
        "did you mean task_acks_late?",
        "write it without quotes",
        "no installed adapter supports carrier-pigeon://",
    ):
        assert words in text


def test_the_report_lists_differing_defaults_and_how_to_match_celery(capsys):
    assert main(["upgrade", "settings", "conf_of_upgrade:Good"]) == 0
    text = capsys.readouterr().out
    assert "To match Celery: 'fail'" in text
    assert "result_backend  " not in text.partition("different from Celery")[2]
    assert "works unchanged" in text


def test_the_settings_of_an_app_are_looked_at_without_a_source(folder: Path, capsys):
    (folder / "app_of_upgrade.py").write_text(
        "from celeriac import Celeriac\napp = Celeriac('x', broker='memory://', set_as_current=False)\n"
        "app.config_from_object('conf_of_upgrade:a_dict')\n"
    )
    assert main(["-A", "app_of_upgrade", "upgrade", "settings"]) == 0
    text = capsys.readouterr().out
    assert "the app app_of_upgrade: 1 setting" in text
    assert "own_thing" in text


@pytest.mark.parametrize(
    ("source", "code", "hint"),
    [
        ("nothing.py", 2, "There is no file nothing.py"),
        ("nothing", 2, "There is no module 'nothing'"),
        ("conf_of_upgrade:nope", 2, "has no 'nope'"),
        ("broken.py", 70, "imports 'no_such_package'"),
    ],
)
def test_an_unreadable_source_gives_an_error_with_a_hint(source: str, code: int, hint: str, capsys):
    assert main(["upgrade", "settings", source]) == code
    assert hint in capsys.readouterr().err
    sys.modules.pop("broken", None)


def test_the_help_has_examples_and_exit_codes(capsys):
    assert main(["upgrade", "settings", "--help"]) == 0
    text = capsys.readouterr().out
    for words in ("celeryconfig.py", "mysite/settings.py", "-A proj upgrade settings", "Exit codes"):
        assert words in text
