"""The table of settings and what is told of other defaults, held against the real Celery."""

from __future__ import annotations

import json
import subprocess
from typing import Any

import pytest

from celeriac._settings.defaults import SETTINGS
from celeriac._settings.upgrade import DIFFERENCES
from support.paths import celery_python

pytestmark = pytest.mark.slow

SAME_BY_OTHER_WORDS = {
    "result_expires": "a day",
    "task_acks_on_failure_or_timeout": "None stands for it",
    "worker_log_format": "the same format, when empty",
    "worker_task_log_format": "the same format, when empty",
}


def test_every_celery_setting_is_known_and_every_differing_default_is_listed():
    defaults = _defaults_of_celery()
    assert sorted(defaults.keys() - SETTINGS.keys()) == []
    others = {
        name
        for name, value in defaults.items()
        if SETTINGS[name].status == "used" and json.loads(json.dumps(SETTINGS[name].default)) != value
    }
    assert others == (SAME_BY_OTHER_WORDS.keys() | {one.name for one in DIFFERENCES} & defaults.keys()) - {
        "broker_url",  # None in both: each has its own place then
        "result_backend",
    }


def _defaults_of_celery() -> dict[str, Any]:
    program = "import json; from celery.app.defaults import DEFAULTS; print(json.dumps(DEFAULTS, default=repr))"
    done = subprocess.run([celery_python(), "-c", program], capture_output=True, text=True, timeout=60, check=True)
    defaults: dict[str, Any] = json.loads(done.stdout)
    return defaults
