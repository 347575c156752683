"""Celery's import paths for the test tools."""

from __future__ import annotations

import importlib

import pytest

from celeriac import testing


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("app", "TestApp"),
        ("app", "set_trap"),
        ("app", "setup_default_app"),
        ("worker", "start_worker"),
        ("sandbox", "Sandbox"),
        ("sent", "SentMessage"),
    ],
)
def test_contrib_exports_the_tools_of_celeriac_testing(module: str, name: str):
    assert getattr(importlib.import_module(f"celeriac.contrib.testing.{module}"), name) is getattr(testing, name)
