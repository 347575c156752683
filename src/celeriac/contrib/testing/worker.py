"""Celery's import path for `celeriac.testing.worker`."""

from __future__ import annotations

from celeriac.testing.worker import start_worker, test_worker_started, test_worker_starting, test_worker_stopped

__all__ = ["start_worker", "test_worker_started", "test_worker_starting", "test_worker_stopped"]
