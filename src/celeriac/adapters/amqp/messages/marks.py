"""A message's delivery marks, stored in the AMQP property `app_id`, which Celery ignores and does not copy on retry.

The header table stays as Celery writes it. Fields of a `Message` that no header or property can express (a task that
the headers do not name, a named priority, properties that AMQP lacks) go into one extra header, `x-celeriac`. That
header is trusted only if `app_id` announces it, because a message that Celery derived from one of ours carries a stale
copy.
"""

from __future__ import annotations

import re

from msgspec import Struct

from celeriac.adapters.amqp.codec.fields import encode_short_string

APP_ID_PREFIX = "celeriac/1 "
"""The prefix of an `app_id` written by Celeriac."""
EXTRA_HEADER = "x-celeriac"
"""The header for data that fits nowhere else. Headers with this prefix never belong to the task."""

_COUNT_MAX = 10**9 - 1
_read = re.compile(r"celeriac/1 (\d{1,9}) (\d{1,9})(?:/(\d{1,9}))? (-|r?s?x?)(?: ([A-Za-z0-9:._-]{1,120}))?").fullmatch
_read_unmarked = re.compile(r"celeriac/1 0 0 - ([A-Za-z0-9:._-]{1,120})").fullmatch
"""Matches the `app_id` of every new message from a sender with a state store."""


class DeliveryMarks(Struct, frozen=True, gc=False):
    """The marks that a republished copy of a message carries."""

    attempts: int = 0
    """Number of earlier deliveries."""
    crashes: int = 0
    running: bool = False
    """Whether the task was running when this copy was made."""
    copy: str = ""
    """The id of this copy: up to 120 letters, digits and any of ``:._-``."""
    maybe_started: bool = False
    """Whether the message may have crashed a previous consumer and has not run to completion since."""
    history: int = 0
    """Earlier starts of its task (see `celeriac._core.model.marks.attempts`)."""


NO_MARKS = DeliveryMarks()


def format_app_id(marks: DeliveryMarks, extra: bool) -> str:
    """Format `marks` as an `app_id`. `extra` announces the header `x-celeriac`.

    ``celeriac/1 2 1 rs 60e4bec8e349:1:5512b64b7066`` has 2 attempts, 1 crash, the flags for running and maybe started,
    and the copy id. A history follows the crashes after a slash.
    """
    flags = "r" * marks.running + "s" * marks.maybe_started + "x" * extra
    attempts = min(marks.attempts, _COUNT_MAX)
    crashes = min(marks.crashes, _COUNT_MAX)
    history = f"/{min(marks.history, _COUNT_MAX)}" if marks.history else ""
    text = f"{APP_ID_PREFIX}{attempts} {crashes}{history} {flags or '-'}"
    return f"{text} {marks.copy}" if marks.copy else text


def parse_app_id(app_id: str) -> tuple[DeliveryMarks, bool] | None:
    """Return the marks in an `app_id` and whether it announces `x-celeriac`, or None for a foreign `app_id`."""
    if found := _read_unmarked(app_id):
        return DeliveryMarks(copy=found[1]), False

    found = _read(app_id)
    if found is None:
        return None
    attempts, crashes, history, flags, copy = found.groups()
    if not flags:
        return None

    marks = DeliveryMarks(
        attempts=int(attempts),
        crashes=int(crashes),
        running="r" in flags,
        copy=copy or "",
        maybe_started="s" in flags,
        history=int(history or 0),
    )
    return marks, "x" in flags


def encode_app_id(marks: DeliveryMarks) -> bytes:
    """Encode the `app_id` property with its length prefix. Raises EncodeError if `marks.copy` is too long."""
    return encode_short_string("app_id", format_app_id(marks, extra=False))
