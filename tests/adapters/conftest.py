"""Outside the environment of `make test-adapters`, only the files that need no large driver or server are collected."""

import sys
from pathlib import Path

import pytest

_IN_MAKE_TEST = {
    "base_classes",
    "drivers",
    "filesystem_broker",
    "filesystem_store",
    "http_stores",
    "memcached",
    "table",
    "tls",
}


class _SkippedModule(pytest.Module):
    def collect(self):
        pytest.skip("`make test-adapters` runs the tests of this system")


def pytest_pycollect_makemodule(module_path, parent):
    if Path(sys.prefix).name == "adapters" or module_path.stem.removeprefix("test_") in _IN_MAKE_TEST:
        return None
    return _SkippedModule.from_parent(parent, path=module_path)
