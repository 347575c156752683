"""What pytest loads by itself: the fixtures of the sandbox, and Celery's unless another plugin provides those."""

from __future__ import annotations

import pytest

import celeriac_pytest
from celeriac_pytest import celery_sandbox, celery_sandbox_app, celery_sandbox_parameters

__all__ = ["celery_sandbox", "celery_sandbox_app", "celery_sandbox_parameters", "pytest_addoption"]

_PROVIDERS = ("celery", "celery.contrib.pytest", "pytest_celery.plugin", "celeriac_pytest")
"""The plugins that have Celery's fixtures. The first is the entry point of pytest-celery."""


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    """Add Celery's fixtures. pytest calls this hook at once, so a plugin that it loads later overrides them."""
    if not any(map(pluginmanager.has_plugin, _PROVIDERS)):
        pluginmanager.register(celeriac_pytest)
