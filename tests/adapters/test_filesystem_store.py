from adapters import harness

SYSTEM = harness.System("File system", "store", lambda place: {"result_backend": place.folder.as_uri()})
globals().update(harness.tests_of(SYSTEM))
