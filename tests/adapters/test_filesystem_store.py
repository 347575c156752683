import pytest

from adapters import harness

pytestmark = pytest.mark.slow

SYSTEM = harness.System("File system", "store", lambda place: {"result_backend": place.folder.as_uri()})
SUITES = harness.tests_of(SYSTEM)
globals().update(SUITES)
TestKv = pytest.mark.proof(SUITES["TestKv"])
TestChords = pytest.mark.proof(SUITES["TestChords"])
