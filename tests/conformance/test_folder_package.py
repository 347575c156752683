"""The suites of the example package in `third_party`. Its files are shown in a guide, so they cannot have our marks."""

import pytest

from conformance.third_party.test_folder import TestFolderBackend, TestFolderBroker

__all__ = ["TestFolderBackend", "TestFolderBroker"]

pytestmark = pytest.mark.proof
