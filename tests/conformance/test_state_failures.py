"""The failures of a `SimpleBroker`, in each kind of state store."""

import pytest

from celeriac.adapters.extra.filesystem.broker import FileBroker
from celeriac_conformance.broker.failures import BrokerFailureTests
from support.deploy import url_of

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _state_store(request, tmp_path):
    request.instance.state_url = url_of(request, request.instance.store, tmp_path)


class InStateStore(BrokerFailureTests):
    adapter = FileBroker
    store: str

    def new_url(self, folder):
        return f"filesystem://{folder}/queues"

    def options_for(self, url):
        return {"state": self.state_url}


class TestOnRedis(InStateStore):
    store = "redis"


@pytest.mark.proof
class TestOnPostgres(InStateStore):
    store = "postgres"


@pytest.mark.proof
class TestOnMariaDb(InStateStore):
    store = "mariadb"


del InStateStore
