"""Celery's timing of remote commands. It is imported with the module of `app.control`."""

from __future__ import annotations

import time
from typing import Any

from celeriac.app import control
from celeriac.control.client import ControlChannel, ControlReplies, request_replies
from celeriac.control.messages import Request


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


control.request_replies = _request_replies
