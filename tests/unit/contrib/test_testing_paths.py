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
    ],
)
def test_contrib_exports_the_tools_of_celeriac_testing(module: str, name: str):
    assert getattr(importlib.import_module(f"celeriac.contrib.testing.{module}"), name) is getattr(testing, name)


def test_the_plugin_has_the_same_fixtures_and_hooks_under_both_names():
    import celeriac_pytest
    from celeriac.contrib import pytest as named

    own = {
        name for name, value in vars(celeriac_pytest).items() if getattr(value, "__module__", "") == "celeriac_pytest"
    }
    assert set(named.__all__) == {name for name in own if not name.startswith("_")}
