"""The untidy world of the conformance suites."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from typing import ClassVar

import pytest

from celeriac._core.model.message import Delivery
from celeriac_conformance.broker.base import BrokerTestBase
from celeriac_conformance.broker.taking import take_as_worker
from support.untidy.open_send import OpenSend
from support.untidy.plugin import is_untidy
from support.untidy.world import IDLE_QUEUES, SQL_SERVERS, add_leftovers, neighbour

_DELETES = re.compile(r"purge|dropped|expire|forgotten")
"""The tests that get the neighbour, which costs more than most tests do. The others use only keys that they name."""


class Untidy:
    """A base class to list before a suite, for a store that can be both a broker and a state store."""

    sends: ClassVar[list[OpenSend]] = []
    """At most one. It is kept for the next test, which on PostgreSQL usually gets the same schema."""

    @pytest.fixture(autouse=True, scope="class")
    @classmethod
    def _last_send(cls) -> Iterator[None]:
        yield
        if cls.sends:
            cls.sends.pop().close()

    def setup_method(self, method: Callable[[], None] | None = None) -> None:
        super().setup_method()
        if not is_untidy():
            return
        if isinstance(self, BrokerTestBase):
            add_leftovers(self.broker)
        if method and _DELETES.search(method.__name__):  # `run_test` passes none
            self._stack.enter_context(neighbour(self.url, "suite", tasks=["t"], entries=["t"]))

    def fresh_url(self) -> str:
        """Move the open send to the new store. No suite may notice it, so a test with `clean_store` has it too."""
        url = super().fresh_url()
        if not url.startswith(SQL_SERVERS):
            return url
        if self.sends and self.sends[0].url != url:
            self.sends.pop().close()
        if not self.sends:
            self.sends.append(OpenSend(url))
        self.sends[0].begin("q")
        return url

    def take(self, queue: str = "q", limit: int = 100, wait_s: float = 0.0) -> Sequence[Delivery]:
        idle_queues = IDLE_QUEUES if is_untidy() else ()
        return take_as_worker(self.broker, [*idle_queues, queue], limit, wait_s)
