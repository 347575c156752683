"""`celeriac.testing.app`, with a `TestApp` that is a `celery.Celery`."""

from typing import Any

from celeriac.testing import app as _native
from celeriac.testing.app import *  # noqa: F403
from celery.app.base import Celery
from celery.app.log import Logging

_SOURCE = {"accept_content": {"json"}, "broker_heartbeat": 0, "worker_hijack_root_logger": False}
"""The further settings of Celery's test app. `config_from_object` replaces them."""

DEFAULT_TEST_CONFIG = {
    **_native.DEFAULT_TEST_CONFIG,
    **_SOURCE,
    "broker_url": "memory://",
    "result_backend": "cache+memory://",
}
"""The settings with which a test makes an app of its own independent of servers."""


class UnitLogging(Logging):
    """A class for ``app.log`` that leaves the logging of a test run as it is."""

    already_setup = True

    def setup(self, *args: Any, **options: Any) -> None:
        """Keep the handlers that the test runner has installed."""


class TestApp(_native.TestApp, Celery):  # type: ignore[no-redef]
    """An app for tests, with a private in-memory broker that also stores results, unless others are configured."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **{"config_source": _SOURCE, **options})
        self.add_defaults({"result_in_broker": True})
