"""An app in a sandbox, with tasks for the tests of bundles."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

import pytest

from celeriac import Celeriac, Task
from celeriac.testing import Sandbox


def counts(waiting: int = 0, succeeded: int = 0, failed: int = 0, cancelled: int = 0) -> dict[str, int]:
    """Return the counts of a bundle."""
    return {"waiting": waiting, "succeeded": succeeded, "failed": failed, "cancelled": cancelled}


def logged_actions(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the action of each line that bundles have logged."""
    actions = (vars(record).get("action", "") for record in caplog.records)
    return [action for action in actions if action.startswith(("bundle_calls_", "bundle_page_"))]


class Mailer:
    """An app whose tasks record what they get. `reports` has the counts, and `sent_at_end` the runs before each."""

    sandbox: Sandbox

    def __init__(self, **settings: Any) -> None:
        self.app = Celeriac("mailer", set_as_current=False, **{"broker": "memory://", **settings})
        self.sent: list[Any] = []
        self.reports: list[dict[str, int]] = []
        self.sent_at_end: list[int] = []

        @self.task()
        def send(value: Any = None) -> Any:
            self.sent.append(value)
            return value

        @self.task()
        def fail(*_: Any) -> None:
            raise ValueError("no such address")

        @self.task()
        def report(counts: dict[str, int]) -> None:
            self.reports.append(counts)
            self.sent_at_end.append(len(self.sent))

        self.send = send
        self.fail = fail
        self.report = report

    def task(self, **options: Any) -> Callable[[Callable[..., Any]], Task[Any, Any]]:
        """Return a decorator that registers a task under the name of its function."""
        return lambda function: self.app.task(name=function.__name__, shared=False, **options)(function)

    def bundle(self, name: str = "campaign", **options: Any) -> Any:
        """Return a bundle that reports its end."""
        return self.app.bundle(name, on_end=self.report.s(), **options)


@contextmanager
def in_sandbox(mailer: Mailer) -> Iterator[Mailer]:
    """Open the sandbox of a mailer."""
    with closing(mailer.app), Sandbox(mailer.app) as mailer.sandbox:
        yield mailer


@pytest.fixture
def mailer() -> Iterator[Mailer]:
    """A mailer in its sandbox."""
    with in_sandbox(Mailer()) as mailer:
        yield mailer
