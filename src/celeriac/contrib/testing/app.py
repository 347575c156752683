"""Celery's import path for `celeriac.testing.app`."""

from __future__ import annotations

from celeriac.testing.app import DEFAULT_TEST_CONFIG, TestApp, Trap, set_trap, setup_default_app

__all__ = ["DEFAULT_TEST_CONFIG", "TestApp", "Trap", "set_trap", "setup_default_app"]
