import pytest

from adapters import served

SYSTEM = served.system("ZeroMQ", "zeromq", "zmq")
globals().update(served.tests_of(SYSTEM))
pytestmark = pytest.mark.proof  # keeps these out of `make test`, which may have the driver
