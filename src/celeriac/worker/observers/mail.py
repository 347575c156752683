"""Mail to the administrators when a task fails.

The node reports failures, because it sees all of them and outlives its children. It only queues a report. A thread
talks to the mail server, so a server that is slow or down delays no task.
"""

from __future__ import annotations

import logging
import os
import queue
import re
import threading
import time
from collections.abc import Mapping
from typing import Any

from msgspec import Struct

from celeriac._core.engine.effects import FinalState
from celeriac._core.engine.state import InFlightJob
from celeriac._core.execution.failures import exception_of
from celeriac._core.model.message import Bury, Delivery, Head, Requeue
from celeriac._core.model.runs.run import OutcomeSummary, Runnable
from celeriac._core.model.states import FAILURE
from celeriac._core.runtime.mail import failure_mail_options, send_mail
from celeriac._core.runtime.plain_text import escape_controls
from celeriac._core.runtime.throttle import LogThrottle
from celeriac._core.wire.ipc import DoneFrame
from celeriac._core.wire.saferepr import saferepr
from celeriac.worker.config import WorkerApp, WorkerConfig
from celeriac.worker.observers.base import NodeObserver

log = logging.getLogger("celeriac.worker")

_WINDOW_S = 3600.0
_QUEUED_MAX = 100
_CLOSE_S = 3.0
"""How long a worker that stops waits for queued mail."""
_SUBJECT_CHARS_MAX = 200
_SECRET_CHARS_MIN = 6
"""Shorter values, such as ``true``, occur in ordinary text."""
_STARS = "********"
_SECRET_WORD = r"(?:passw(?:or)?d|secret|token|(?:api|access|private)[_-]?key|credential|authorization)"  # noqa: S105
_SECRET_NAME = re.compile(_SECRET_WORD, re.IGNORECASE)
_SECRET_VALUE = re.compile(
    rf"""({_SECRET_WORD}\w{{0,40}}\\?['"]?(?: ?=|:) ?)(b?\\?'[^'\n]*'|b?\\?"[^"\n]*"|(?:Bearer |Basic )?[^\s,;&)}}'"]+)""",
    re.IGNORECASE,
)
"""Matches ``token=abc``, ``'password': 'abc'`` or ``Authorization: Bearer abc``. Group 1 is all but the value."""
_URL_PASSWORD = re.compile(r"(://[^\s:/@]*:)\S{1,512}@")
_RETRY_ARGUMENTS = re.compile(r" args:.*(?=: all \d+ retries are used up)")
"""`MaxRetriesExceededError` quotes the arguments of the call."""


def find_secrets(values: Mapping[Any, Any]) -> set[str]:
    """Return the strings in a mapping, at any depth, whose names suggest a secret."""
    found: set[str] = set()
    for name, value in values.items():
        if isinstance(value, Mapping):
            found |= find_secrets(value)
        elif isinstance(value, str) and len(value) >= _SECRET_CHARS_MIN and _SECRET_NAME.search(str(name)):
            found.add(value)
    return found


def hide_secrets(text: str, secrets: set[str]) -> str:
    """Replace known secrets, the passwords in URLs and the values in ``token=...`` and the like with asterisks."""
    for secret in sorted(secrets, key=len, reverse=True):
        text = text.replace(secret, _STARS)
    text = _URL_PASSWORD.sub(rf"\1{_STARS}@", _RETRY_ARGUMENTS.sub("", text))
    return _SECRET_VALUE.sub(rf"\1{_STARS}", text)


class _Report(Struct, frozen=True):
    head: Head
    error: str
    traceback: str
    suppressed: int
    """The number of earlier failures of the task that were not mailed because of the hourly limit."""


class FailureMailer(NodeObserver):
    """The sender of one node's failure mail.

    Args:
        settings: All settings, uncensored, with mail switched on. Their secrets and those of the environment are
            hidden in the mail.
    """

    def __init__(self, hostname: str, tasks: Mapping[str, Runnable], settings: Mapping[str, Any]) -> None:
        options = failure_mail_options(settings)
        assert options is not None
        self._options = options
        self._hostname = hostname
        self._tasks = tasks
        self._secrets = find_secrets({"settings": settings, "environment": os.environ, "password": options.password})
        self._throttles: dict[str, LogThrottle] = {}
        self._reports: queue.Queue[_Report | None] = queue.Queue()
        self._thread: threading.Thread | None = None

    def shows_arguments(self) -> bool:
        """Return False, because a mail leaves them out."""
        return False

    def on_finished(self, job: InFlightJob, done: DoneFrame) -> None:
        """Report a job that has finished in its child, if it has failed for good."""
        summary = done.summary or OutcomeSummary()
        if done.state == FAILURE and not summary.is_expected and not isinstance(done.verdict, Requeue):
            reason = done.verdict.reason if isinstance(done.verdict, Bury) else "see the worker's log"
            self._report(job.head, summary.text or reason, summary.traceback or "")

    def on_ended(self, head: Head, delivery: Delivery | None, final: FinalState) -> None:
        """Report a failure that the node has decided."""
        if final.state == FAILURE:
            self._report(head, saferepr(exception_of(final)), final.note or "")

    def close(self) -> None:
        """Wait a bounded time for queued mail to be sent."""
        if self._thread is not None:
            self._reports.put(None)
            self._thread.join(_CLOSE_S)

    def _report(self, head: Head, error: str, traceback: str) -> None:
        task = self._tasks[head.task] if head.task in self._tasks else None  # noqa: SIM401 - a registry raises its own error
        if task is not None and task._celeriac.option("send_error_emails") is False:
            return

        # Unregistered names share one limit, because there can be any number of them.
        name = "" if task is None else head.task
        now = time.monotonic()
        throttle = self._throttles.setdefault(name, LogThrottle(self._options.per_hour_max, _WINDOW_S))
        if not throttle.allow(now):
            return

        if self._reports.qsize() >= _QUEUED_MAX:
            _log_not_sent(head, f"{_QUEUED_MAX} mails are already waiting for the server")
            return

        self._reports.put(_Report(head, error, traceback, throttle.pop_suppressed(now)))
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="mail", daemon=True)
            self._thread.start()

    # On the mail thread.

    def _run(self) -> None:
        while (report := self._reports.get()) is not None:
            try:
                send_mail(self._options, *self._compose(report))
            except Exception as error:  # noqa: BLE001 - one mail is lost, and the next is tried
                _log_not_sent(report.head, f"{self._options.host}:{self._options.port}: {error!r}")

    def _compose(self, report: _Report) -> tuple[str, str]:
        """Return the subject and the body. The task's arguments are left out, because any of them may be secret."""
        head = report.head
        error = hide_secrets(report.error, self._secrets)
        subject = escape_controls(f"[{self._hostname}] Task {head.task} failed: {error}")[:_SUBJECT_CHARS_MAX]
        parts = [
            f"Task:    {head.task}\nId:      {head.id}\nRetries: {head.retries}\nWorker:  {self._hostname}\nError:   {error}",
            hide_secrets(report.traceback, self._secrets).rstrip(),
        ]
        if report.suppressed:
            parts.append(f"{report.suppressed} earlier failures were not mailed (setting error_mail_per_hour).")
        return subject, "\n\n".join(filter(None, parts)).encode(errors="backslashreplace").decode()


def make_mailer(config: WorkerConfig, app: WorkerApp, tasks: Mapping[str, Runnable]) -> FailureMailer | None:
    """Return the node's mailer, or None if failures are not mailed."""
    if not config.mails_failures:
        return None
    return FailureMailer(config.hostname, tasks, app.conf.table(with_defaults=True, censored=False))


def _log_not_sent(head: Head, reason: str) -> None:
    text = "The mail about the failure of task %s[%s] was not sent: %s"
    log.error(text, escape_controls(head.task), escape_controls(head.id), reason, extra={"action": "mail_not_sent"})
