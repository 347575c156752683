"""Outside the environment of `make test-adapters`, only the files with the mark `slow` are imported.

The others need a large driver or server.
"""

import os
import sys
from pathlib import Path

import pytest

from support.tiers import tier_of_module

if Path(sys.prefix).name == "adapters":
    # No library may look for credentials at a cloud's metadata address. Nothing listens on port 1.
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    os.environ["NO_GCE_CHECK"] = "true"
    os.environ["GCE_METADATA_HOST"] = os.environ["GCE_METADATA_IP"] = "127.0.0.1:1"
    os.environ["AZURE_POD_IDENTITY_AUTHORITY_HOST"] = "http://127.0.0.1:1"


class _SkippedModule(pytest.Module):
    def collect(self):
        pytest.skip("`make test-adapters` runs the tests of this system")


def pytest_pycollect_makemodule(module_path, parent):
    if Path(sys.prefix).name == "adapters" or tier_of_module(module_path) == "slow":
        return None
    return _SkippedModule.from_parent(parent, path=module_path)
