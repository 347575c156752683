"""The moments at which an operator has made the wait of calls begin again.

A message tells when it was sent. After a pause, or when a failure is retried by hand, that is not since when the call
has had the chance to start. These actions therefore leave their time in one key of the state store.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial
from heapq import nlargest
from operator import itemgetter

import msgspec

from celeriac._core.model.marks.cancel_scope import scope_of
from celeriac._core.model.message import Message
from celeriac._core.model.ports import AtomicKvStore
from celeriac._core.runtime.unreadable import decode_or_warn
from celeriac._core.runtime.updates import Write, update_key

_KEY = "waits:restarts"
_KEEP_S = 7 * 86400.0
_SUBJECTS_MAX = 1000
"""Only so many of the latest restarts are kept, because each check reads them all."""


def resumed_queue(queue: str) -> str:
    """Return the subject of the end of a queue's pause."""
    return f"queue {queue}"


def resumed_lane(queue: str, lane: str) -> str:
    """Return the subject of the end of a lane's pause."""
    return f"lane {lane} {queue}"


def resumed_task(task: str) -> str:
    """Return the subject of the end of a task's pause."""
    return f"task {task}"


def resumed_bundle(bundle_id: str) -> str:
    """Return the subject of the end of a bundle's pause."""
    return f"bundle {bundle_id}"


def retried_task(task: str) -> str:
    """Return the subject of a retry by hand of a task's failures."""
    return f"retry {task}"


def record_restarts(store: AtomicKvStore, subjects: Iterable[str], now: float) -> None:
    """Record that the waits of these subjects begin again at a POSIX time. Raises the errors of the store."""
    added = dict.fromkeys(subjects, now)

    def write(old: bytes | None) -> Write:
        recent = {subject: at for subject, at in _decode(old).items() if at > now - _KEEP_S}
        latest = nlargest(_SUBJECTS_MAX, (recent | added).items(), key=itemgetter(1))
        return msgspec.json.encode(dict(latest)), _KEEP_S

    update_key(store, _KEY, write)


def read_restarts(store: AtomicKvStore) -> Mapping[str, float]:
    """Return the POSIX time of the last restart, by subject. Raises the errors of the store."""
    return _decode(store.get_many([_KEY])[0])


def restarted_at(restarts: Mapping[str, float], message: Message, *, may_have_failed: bool) -> float:
    """Return the POSIX time at which the wait of a message has last begun again, or 0."""
    subjects = [resumed_queue(message.queue), resumed_lane(message.queue, message.lane), resumed_task(message.task)]
    subjects += map(resumed_bundle, scope_of(message).ancestors)
    if may_have_failed:
        subjects.append(retried_task(message.task))
    return max(restarts.get(subject, 0.0) for subject in subjects)


def _decode(value: bytes | None) -> dict[str, float]:
    return decode_or_warn(partial(msgspec.json.decode, type=dict[str, float]), _KEY, value) or {}
