"""Outside the environment of `make test-adapters`, only the files with the mark `slow` are imported.

The others need a large driver or server.
"""

import sys
from pathlib import Path

import pytest

from support.tiers import tier_of_module


class _SkippedModule(pytest.Module):
    def collect(self):
        pytest.skip("`make test-adapters` runs the tests of this system")


def pytest_pycollect_makemodule(module_path, parent):
    if Path(sys.prefix).name == "adapters" or tier_of_module(module_path) == "slow":
        return None
    return _SkippedModule.from_parent(parent, path=module_path)
