"""Notices that the body repeats a request whose answer was lost, and would give it a new idempotency key.

A loop around a step makes a new use of the step's name, and so gets a new key. That is right for the next item, for
another card after a refusal, and for tomorrow's reminder. It is wrong for a retry after a lost answer, because the
service may have had the effect already. Such a retry has the same function and arguments, and follows soon after an
error of the connection.

A replay passes through both calls, so they are compared in memory, and nothing is stored for this check.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import NamedTuple

import msgspec

from celeriac._features.durable.checksums import checksum_of, content_of, is_model
from celeriac._features.durable.rules.entry_keys import BLOCK_PREFIX, is_on_path
from celeriac._features.durable.writer import JournalWriter

_RETRY_S_MAX = 15 * 60.0
"""A call that follows the error later than this counts as the next round of a schedule."""
_CLASS_WORDS = ("Connection", "Timeout", "TimeLimit", "Transport")
"""Client libraries share no base class for such errors, but they agree on these words."""
_CAUSES_MAX = 5


class _LostRequest(NamedTuple):
    checksum: int
    error_name: str
    work: object
    """The function and the arguments. While they are alive, no other object can get their `id`."""


class LostRequests:
    """The calls of one run that have ended without an answer."""

    def __init__(self, writer: JournalWriter) -> None:
        self._writer = writer
        self._by_key: dict[str, _LostRequest] = {}

    def note_error(self, key: str, error: BaseException, work: object, idempotency_key: str) -> None:
        """Note that the call with this journal key raises an error."""
        if any(map(_is_lost_answer, _with_causes(error))):
            checksum = checksum_of(work, idempotency_key, _encode_objects)
            self._by_key[key] = _LostRequest(checksum, type(error).__name__, work)

    def problem_of_repeat(self, previous_key: str, work: object, idempotency_key: str) -> str | None:
        """Return why a call must not get a new key, if it repeats the lost request of `previous_key`."""
        lost = self._by_key.get(previous_key)
        if lost is None or not lost.checksum or lost.checksum != checksum_of(work, idempotency_key, _encode_objects):
            return None
        if self._recorded_pause_s(previous_key) >= _RETRY_S_MAX:
            return None

        return (
            f"it would repeat {previous_key!r} with a new idempotency key, although that request may have had its effect "
            f"before its {lost.error_name}. Retry with autoretry_for or inside the step, which keeps the key, and "
            f"{self._remedy(previous_key)}. If the step is a new effect, pass it an argument that tells it from the last, "
            "such as the number of the round, and retry the task"
        )

    def _remedy(self, key: str) -> str:
        """Return how to go on with this task, once its code keeps the key."""
        steps = self._writer.steps()
        if key not in steps:  # the error is provisional, and a retry forgets it
            return "run `celeriac retry ID`"

        keys = [*steps]
        later_keys = set(keys[keys.index(key) :])
        if any(each.startswith(BLOCK_PREFIX) and note.after in later_keys for each, note in steps.items()):
            return "settle this task by hand and cancel it, because it has left a block since and cannot go back"
        return f"run `celeriac retry ID --from {key!r}`"

    def _recorded_pause_s(self, key: str) -> float:
        """Return the time from a call's error to the end of the latest call.

        The clock would not do: a refused task that is retried an hour later must be refused again.
        """
        step = self._writer.outcome(key)
        assert step is not None
        ends_at = (each.ended_at for each_key, each in self._writer.steps().items() if is_on_path(each_key))
        return max(ends_at, default=step.ended_at) - step.ended_at


def _with_causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an error and those that it wraps: its declared causes, and its arguments, as in `urllib.error.URLError`."""
    cause: BaseException | None = error
    for _ in range(_CAUSES_MAX):
        if cause is None:
            return
        yield cause
        yield from (argument for argument in cause.args if isinstance(argument, BaseException))
        cause = cause.__cause__


def _is_lost_answer(error: BaseException) -> bool:
    return any(word in kind.__name__ for kind in type(error).__mro__ for word in _CLASS_WORDS)


def _parts_of(value: object) -> object:
    """Return what stands for a value that cannot be encoded. Two objects of a class must differ, as two customers do."""
    if isinstance(value, partial):
        return value.func, value.args, value.keywords
    if isinstance(value, (MethodType, BuiltinFunctionType)):
        return value.__self__, value.__name__
    if isinstance(value, FunctionType):
        captured_values = [cell.cell_contents for cell in value.__closure__ or ()]
        return id(value.__code__), value.__defaults__, value.__kwdefaults__, captured_values
    return content_of(value) if is_model(value) else id(value)


_encode_objects = partial(msgspec.msgpack.encode, enc_hook=_parts_of)
