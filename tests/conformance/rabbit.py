"""Stores of the suites on a RabbitMQ: a virtual host each."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from support.servers.vhosts import declare_delays, vhosts_of


class OnRabbit:
    """Beside a suite, and before it."""

    bad_urls = ("amqp://localhost/x?no_such=1", "amqp://localhost:port/")

    @pytest.fixture(autouse=True, scope="class")
    @classmethod
    def _server(cls, rabbit_server):
        cls.server = rabbit_server
        cls.vhosts = vhosts_of(rabbit_server)

    def setup_method(self):
        self.lent = ExitStack()
        super().setup_method()

    def teardown_method(self):
        super().teardown_method()
        self.lent.close()

    def new_url(self, folder: Path) -> str:
        vhost = self.lent.enter_context(self.vhosts.lent(has_delays=True))
        declare_delays(vhost)
        return vhost.url()
