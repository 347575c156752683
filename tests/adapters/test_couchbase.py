import os
import sys
from pathlib import Path

import pytest

from adapters import harness


def settings(place):
    return {"result_backend": f"couchbase://user:secret@127.0.0.1:{place.port}/{place.name}"}


SYSTEM = harness.System(
    "Couchbase",
    "store",
    settings,
    server="memcached_large",
    driver="couchbase",
    no_celery="there is no server",
    tested_on="fake client, no server",
)
globals().update(harness.tests_of(SYSTEM))

CLIENTS = str(harness.ROOT / "tests/support/servers/stand_ins/clients")
if Path(sys.prefix).name == "adapters":  # the environment of `make test-adapters`
    sys.path.insert(0, CLIENTS)


@pytest.fixture(autouse=True)
def _workers_import_the_fake_client(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", CLIENTS, prepend=os.pathsep)
