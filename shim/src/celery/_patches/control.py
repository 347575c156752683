"""Celery's timing and arguments of remote commands. It is imported with the module of `app.control`."""

from __future__ import annotations

import time
from typing import Any

from celeriac._core.control.client import ControlChannel, ControlReplies, request_replies
from celeriac._core.control.messages import Request
from celeriac.app import control
from celery._attributes import extends

_make_request = control.Control._request  # noqa: SLF001 - extended below
_revoke = control.Control.revoke


@extends(control.Control)
class _Control:
    def _request(self: Any, command: str, arguments: Any, destination: Any, *args: Any, **options: Any) -> Request:
        """Take an empty destination for all nodes."""
        return _make_request(self, command, arguments, destination or None, *args, **options)

    def revoke(self: Any, task_id: Any, *args: Any, **options: Any) -> Any:
        """Revoke tasks, as Celeriac's method does. An id of None, as of a job that was never sent, is left out."""
        if isinstance(task_id, (list, tuple, set)):
            task_id = [member for member in task_id if member is not None]
        return _revoke(self, [] if task_id is None else task_id, *args, **options)


def _request_replies(
    channel: ControlChannel, request: Request, timeout_s: float, limit: int | None = None, *args: Any, **options: Any
) -> ControlReplies:
    """Take the whole timeout if a reply is missing. Scripts that wait for a worker use it as their pause."""
    deadline_at = time.monotonic() + timeout_s
    answers = request_replies(channel, request, timeout_s, limit, *args, **options)
    expected = limit or len(set(request.destination or ())) or 1
    if len(answers.replies) < expected:
        time.sleep(max(0.0, deadline_at - time.monotonic()))
    return answers


control.request_replies = _request_replies  # type: ignore[attr-defined]
