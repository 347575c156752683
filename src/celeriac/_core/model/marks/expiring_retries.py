"""How the error of a run outlasts a retry that expires.

A retry keeps the deadline of its call, and ends as REVOKED if that passes first. The result of that end replaces the
RETRY result, which had the error. So a retry with a deadline carries its error as text, and the worker that discards it
stores a note in place of a traceback::

    The retry has expired. Last error: OSError('the provider is down')

The stored exception stays ``TaskRevokedError("expired")``, as in Celery.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec

LAST_ERROR_PROPERTY = "celeriac_last_error"
"""The `repr` of the exception that has caused a retry with a deadline. It is missing if the call is encrypted."""
LAST_ERROR_CHARS_MAX = 300

_EXPIRED = "The retry has expired."
_LAST_ERROR = " Last error: "


class _Properties(msgspec.Struct):
    last_error: str = msgspec.field(default="", name=LAST_ERROR_PROPERTY)


def expiry_note(properties: bytes) -> str:
    """Return the note for an expired retry, given its `Message.properties`."""
    with suppress(msgspec.DecodeError, UnicodeError, RecursionError):  # there are none, or they are malformed
        if last_error := msgspec.json.decode(properties, type=_Properties).last_error:
            return _EXPIRED + _LAST_ERROR + last_error
    return _EXPIRED


def last_error_in(note: object) -> str | None:
    """Return the error in a stored note, "" if it has none, or None if the value is not the note of an expired retry."""
    if not isinstance(note, str) or not note.startswith(_EXPIRED):
        return None
    return note.removeprefix(_EXPIRED).removeprefix(_LAST_ERROR)
