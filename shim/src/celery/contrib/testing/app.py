"""`celeriac.contrib.testing.app`, with a `TestApp` that is a `celery.Celery`."""

from typing import Any

from celeriac.contrib.testing import app as _native
from celeriac.contrib.testing.app import *  # noqa: F403
from celery.app.base import Celery


class TestApp(_native.TestApp, Celery):
    """An app for tests, with a private in-memory broker that also stores results, unless others are configured."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.add_defaults({"result_in_broker": True})
