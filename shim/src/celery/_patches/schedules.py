"""The parameter ``ffwd`` of Celery's crontab. It is imported with the module of the schedules."""

from __future__ import annotations

import sys
from datetime import datetime, timedelta
from typing import Any

from celeriac.schedules import crontab
from celery._attributes import extends, refuse_arguments

_remaining_delta = crontab.remaining_delta
_remaining_estimate = crontab.remaining_estimate


def _require_default_step(method: str, ffwd: Any) -> None:
    """Refuse any class but Celery's default. A program that passes the default has imported its module."""
    if ffwd is not getattr(sys.modules.get("celery.utils.time"), "ffwd", None):
        refuse_arguments(method, "to change when a crontab is due, override remaining_estimate()", ffwd=ffwd)


@extends(crontab)
class _Crontab:
    def remaining_delta(self: Any, last_run_at: datetime, tz: Any = None, ffwd: Any = None) -> Any:
        """Return `last_run_at`, the time on the local clock from it to the next run, and the current time."""
        _require_default_step("remaining_delta", ffwd)
        return _remaining_delta(self, last_run_at, tz)

    def remaining_estimate(self: Any, last_run_at: datetime, ffwd: Any = None) -> timedelta:
        """Return the time until the first run after `last_run_at`, which is negative if that run is overdue."""
        _require_default_step("remaining_estimate", ffwd)
        return _remaining_estimate(self, last_run_at)
