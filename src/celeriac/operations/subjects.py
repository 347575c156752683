"""Naming the tasks that the preview of an action has selected."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from celeriac._core.model.message import Message
from celeriac.operations.connections import Connections
from celeriac.operations.messages import describe_message

_NAMED_MAX = 20
"""Naming the arguments of a call costs more than counting it, and a preview may count millions."""
_ARGUMENTS_CHARS_MAX = 200


def name_subjects(connections: Connections, messages: Iterable[Message]) -> dict[str, str]:
    """Return the value for `BulkReport.subjects`, such as ``{"7f3e": "shop.mail(tenant='acme')"}``, for one page."""
    words = connections.search(None)
    subjects = {}
    for message in islice(messages, _NAMED_MAX):
        call = describe_message(connections.app, message)
        arguments = words.with_names(call.task, call.args, call.kwargs)
        shown = arguments if len(arguments) <= _ARGUMENTS_CHARS_MAX else f"{arguments[:_ARGUMENTS_CHARS_MAX]}..."
        subjects[call.id] = f"{call.name}({shown})"
    return subjects
