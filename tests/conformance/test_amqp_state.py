"""RabbitMQ with a store of keys beside it, which keeps what it has no place for."""

from collections.abc import Mapping
from hashlib import sha256

import pytest

from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.sqlite.backend import SqliteBackend
from celeriac_conformance.broker.admin import BrokerAdminTests
from celeriac_conformance.broker.failures import BrokerFailureTests
from conformance.rabbit import OnRabbit

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:queue .* has no priorities")]


class BrokerWithState(AmqpBroker):
    """Its state is in the file that the option ``state_file`` names."""

    def __init__(self, url, options):
        others = {name: value for name, value in options.items() if name != "state_file"}
        super().__init__(url, {**others, "state": SqliteBackend(f"sqlite:///{options['state_file']}", {})})


class WithState(OnRabbit, BrokerAdminTests, BrokerFailureTests):
    adapter = BrokerWithState

    def options_for(self, url: str) -> Mapping[str, object]:
        file = self.folder / f"{sha256(url.encode()).hexdigest()[:12]}.db"
        return {"state_file": str(file), **self.options}


class TestClassicQueuesWithState(WithState):
    pass


@pytest.mark.proof
class TestQuorumQueuesWithState(WithState):
    options = {"queue_type": "quorum"}  # noqa: RUF012 - read alone


del WithState
