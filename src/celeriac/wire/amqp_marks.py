"""What we note on messages on AMQP: in the property `app_id`, which Celery ignores and which its retries do not carry.

The header table stays as Celery writes it. Only what a `Message` says and no header or property does (a task that the
headers do not name, a priority by name, properties that AMQP lacks) stands in one more header, `x-celeriac`, and that is
believed only if the `app_id` announces it: a message that Celery made of one of ours has it from a former life.
"""

from __future__ import annotations

import re

from msgspec import Struct

from celeriac.wire.amqp.fields import short_text

BEGIN = "celeriac/1 "
"""How an `app_id` of ours begins."""
EXTRA = "x-celeriac"
"""The header for what has no place elsewhere; headers that begin so are no task's."""

_COUNT_MAX = 10**9 - 1
_read = re.compile(
    r"celeriac/1 (\d{1,9}) (\d{1,9})(?:/(\d{1,9}))? (-|r?f?s?x?)(?: ([A-Za-z0-9:._-]{1,120}))?"
).fullmatch


class Marks(Struct, frozen=True, gc=False):
    """What our copies of a message say of its life so far."""

    attempts: int = 0
    """How often it was delivered before."""
    crashes: int = 0
    running: bool = False
    """It was in a body when this copy was made."""
    copy: str = ""
    """Which of several copies this is: up to 120 letters, digits and any of ``:._-``."""
    follows: bool = False
    """It was published as a follow-up of another message."""
    suspect: bool = False
    """It came back from somebody who may have died of it, and has not run to its end since."""
    history: int = 0
    """Earlier starts of its task (see `model.history`)."""


NO_MARKS = Marks()


def app_id_of(marks: Marks, extra: bool) -> str:
    """The text that stands in `app_id`; `extra` announces the header `x-celeriac`."""
    flags = "r" * marks.running + "f" * marks.follows + "s" * marks.suspect + "x" * extra
    attempts, crashes = min(marks.attempts, _COUNT_MAX), min(marks.crashes, _COUNT_MAX)
    history = f"/{min(marks.history, _COUNT_MAX)}" if marks.history else ""
    text = f"{BEGIN}{attempts} {crashes}{history} {flags or '-'}"
    return f"{text} {marks.copy}" if marks.copy else text


def marks_in(app_id: str) -> tuple[Marks, bool] | None:
    """The marks that an `app_id` says, and whether there is more in `x-celeriac`; None if it is somebody else's."""
    found = _read(app_id)
    if found is None or not found[4]:
        return None
    attempts, crashes, history, flags, copy = found.groups()
    marks = Marks(int(attempts), int(crashes), "r" in flags, copy or "", "f" in flags, "s" in flags, int(history or 0))
    return marks, "x" in flags


def encoded_app_id(marks: Marks) -> bytes:
    """The property with its length. Raises EncodeError for a `copy` that is too long."""
    return short_text("app_id", app_id_of(marks, extra=False))
