"""Mock objects for tests of code that reads task messages."""

from __future__ import annotations

import json
from typing import Any
from unittest.mock import MagicMock, Mock

from celeriac import uuid
from celery.app.base import Celery

__all__ = ["ContextMock", "TaskMessage", "TaskMessage1", "task_message_from_sig"]


def _message(headers: dict[str, Any], payload: Any) -> Mock:
    body = json.dumps(payload, default=str)
    return Mock(headers=headers, payload=payload, body=body, content_type="application/json", content_encoding="utf-8")


def TaskMessage(  # noqa: N802 - Celery's name
    name: str,
    id: str | None = None,  # noqa: A002 - Celery's name
    args: Any = (),
    kwargs: Any = None,
    callbacks: Any = None,
    errbacks: Any = None,
    chain: Any = None,
    shadow: str | None = None,
    utc: bool | None = None,  # noqa: ARG001 - protocol 2 has no such field
    **options: Any,
) -> Mock:
    """Return a message of protocol 2. `options` are further headers."""
    links = {"callbacks": callbacks, "errbacks": errbacks, "chain": chain}
    return _message({"id": id or uuid(), "task": name, "shadow": shadow, **options}, (args, kwargs or {}, links))


def TaskMessage1(  # noqa: N802 - Celery's name
    name: str,
    id: str | None = None,  # noqa: A002 - Celery's name
    args: Any = (),
    kwargs: Any = None,
    callbacks: Any = None,
    errbacks: Any = None,
    chain: Any = None,  # noqa: ARG001 - protocol 1 has no such field
    **options: Any,
) -> Mock:
    """Return a message of protocol 1. `options` are further fields of its body."""
    call = {"task": name, "id": id or uuid(), "args": args, "kwargs": kwargs or {}}
    return _message({}, {**call, "callbacks": callbacks, "errbacks": errbacks, **options})


def task_message_from_sig(app: Celery, sig: Any, utc: bool = True, TaskMessage: Any = TaskMessage) -> Mock:  # noqa: N803
    """Return the message of a signature, which is frozen first."""
    sig.freeze()
    options = dict(sig.options)
    links = {"callbacks": options.pop("link", None), "errbacks": options.pop("link_error", None)}
    times = {name: options.pop(name, None) for name in ("countdown", "eta", "expires")}
    headers = app.amqp.as_task_v2(sig.id, sig.task, **times).headers
    options.update(links, eta=headers["eta"], expires=headers["expires"], utc=utc)
    return TaskMessage(sig.task, sig.id, sig.args, sig.kwargs, **options)


def ContextMock(*args: Any, **kwargs: Any) -> MagicMock:  # noqa: N802 - Celery's name
    """Return a mock that is a context manager, and yields itself."""
    mock = MagicMock(*args, **kwargs)
    mock.__enter__.return_value = mock
    return mock
