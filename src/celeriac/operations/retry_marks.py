"""Marks on the letters that a retry is sending, for brokers on which it publishes a letter and then removes it.

A retry that is killed in between leaves letters whose tasks have been sent. The next one finds their marks, and says so.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from celeriac.model.message import DeadLetter
from celeriac.model.ports import AtomicKvStore
from celeriac.operations.bulk import STEP_SIZE, digest_of

log = logging.getLogger("celeriac.operations")

MAY_BE_SENT = "an interrupted retry may have sent it already, so it may run twice"

_KEY = "operations:retry:sending"
_KEEP_S = 366 * 86400.0
_MARKS_MAX = 20 * STEP_SIZE


class RetryMarks:
    """The marks in a state store. Without a store, nothing is marked."""

    def __init__(self, store: AtomicKvStore | None) -> None:
        self._store = store

    def find(self, letters: Sequence[DeadLetter]) -> list[DeadLetter]:
        """Return those of the letters that an earlier retry may have sent."""
        marks = set(self._read())
        return [letter for letter in letters if _mark_of(letter) in marks] if marks else []

    @contextmanager
    def sending(self, letters: Sequence[DeadLetter]) -> Iterator[None]:
        """Mark letters until the block ends without an error, and log those that were marked. Needs the retry's lock."""
        for letter in self.find(letters):
            message = letter.message
            log.warning("Task %s[%s]: %s", message.task, message.id, MAY_BE_SENT, extra={"action": "retry_repeated"})
        marks = set(map(_mark_of, letters))
        self._replace(marks, marks)
        yield
        self._replace(marks, set())

    def _read(self) -> list[bytes]:
        value = None if self._store is None else self._store.get_many([_KEY])[0]
        return (value or b"").split()

    def _replace(self, removed: set[bytes], added: set[bytes]) -> None:
        if self._store is None:
            return
        old_marks = self._read()
        new_marks = [mark for mark in old_marks if mark not in removed] + sorted(added)
        # Not `set`, which a full Redis refuses.
        self._store.compare_and_set(_KEY, _encode(old_marks), _encode(new_marks[-_MARKS_MAX:]), _KEEP_S)


def _encode(marks: Sequence[bytes]) -> bytes | None:
    return b" ".join(marks) or None


def _mark_of(letter: DeadLetter) -> bytes:
    return digest_of(f"{letter.message.id}:{letter.buried_at}").encode()
