"""Whether the tasks that have replaced a call have ended (docs/design/features.md).

A call that has replaced itself (`Task.replace`) goes on in other messages, its replacement. If its task is unique,
debounced or periodic, equal calls or the next run of its schedule wait for those. Its result does not show their end:
it may be ignored, and a deletion stores it while other tasks still run. Such a replacement is therefore watched. It has
a record in the state store, and each of its messages names the call in a header (`CancelScope.watched`).

Every replacement leads to one last task, which has the id of the call, and a chord waits for all of its members even if
one fails. So the worker that ends that task, or finds that it will never run, ends the record (`replacement_interceptor.py`).

If a message is deleted, purged or lost, no worker gets that far. Running tasks therefore keep a second key alive,
`ACTIVE_KEY`. A reader, who asks whether the replacement has ended and finds this key absent, searches the broker, and
ends the record if no message of the replacement is left.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from typing import Literal

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from celeriac._client.protocols import AppLike
from celeriac._core.control.revocation import make_due
from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.marks.cancel_scope import revocable_ids, scope_of
from celeriac._core.model.marks.durable import COPY_BYTES
from celeriac._core.model.marks.equal_calls import Moment
from celeriac._core.model.marks.replacements import is_watched
from celeriac._core.model.marks.ticks import ContinuedRun, read_tick_headers
from celeriac._core.model.message import Message, Record
from celeriac._core.model.ports import AtomicKvStore, Broker
from celeriac._core.model.states import REVOKED, SUCCESS
from celeriac._core.runtime.updates import Write, update_key
from celeriac._features.durable.stopping import are_idle
from celeriac._features.equal_calls.decoding import decode
from celeriac._features.equal_calls.rules import BACKLOG_S
from celeriac._features.equal_calls.search import SearchResult, has_ready_messages, search_broker
from celeriac._features.equal_calls.unique import (
    CALL_KEY,
    REPLACEMENT_KEY,
    date_of,
    final_record,
    last_purge,
    update_state,
)

ACTIVE_KEY = "replacement-active:"
ACTIVE = b"1"
"""The value of `ACTIVE_KEY` while a task runs. A reader that searches the broker stores ``searching`` instead."""
ACTIVE_S = 90.0
"""The lifetime of `ACTIVE_KEY`. It is also the least time between two searches for one replacement."""
_UNFINISHED_S = 7 * 86400.0
"""For how long after `Replacement.seen_at` the record of an unfinished replacement is kept."""
_SEEN_INTERVAL_S = 30.0
"""`Replacement.seen_at` advances by at least this much, so that most tasks need not write the record."""


class End(Struct, frozen=True):
    """When and how a replacement has ended."""

    at: Moment
    kind: Literal["succeeded", "failed", "abandoned"]
    """A replacement that was revoked or lost is abandoned, and leaves the work to an equal call."""
    has_result: bool = False
    """Whether a result is stored under the id of the call, or is about to be."""


class Replacement(Struct, frozen=True, omit_defaults=True):
    """The record of a watched replacement."""

    sent_at: float | None
    """`CancelScope.sent_at` of its messages, which tells them from those of an earlier call with the same id."""
    keep_s: float
    """The lifetime of the record after the end."""
    earlier_result: bytes
    """The digest of the final result that the id had before, if any."""
    seen_at: float = 0.0
    """When it was last known to exist or, if that is later, when its last message is due."""
    purges: dict[str, str] = {}
    """Its queues, each with the random name of the last purge before a message was sent there, or "" for none.

    If a queue's last purge has another name now, the message may have been deleted.
    """
    is_revoked: bool = False
    end: End | None = None


class WatchedReplacement:
    """The stored state of the replacement of one call. All methods may raise the errors of the stores."""

    def __init__(self, app: AppLike, store: AtomicKvStore, task_id: str) -> None:
        self._app = app
        self._store = store
        self._task_id = task_id
        self._key = REPLACEMENT_KEY + task_id
        self._active_key = ACTIVE_KEY + task_id
        self._now = app._celeriac.times.wall()

    # Writing.

    def begin(self, sent_at: float | None, messages: Sequence[Message], keep_s: float) -> None:
        """Record that the call replaces itself with `messages`, before those are published."""
        earlier_result = _digest(final_record(self._app, self._task_id))
        record = self._with_messages(Replacement(sent_at, keep_s, earlier_result), messages)

        self._store.set(self._active_key, ACTIVE, ACTIVE_S)
        self._store.set(self._key, msgspec.msgpack.encode(record), self._lifetime_s(record))

    def record_sent(self, sent_at: float | None, messages: Sequence[Message]) -> None:
        """Note that the replacement still exists, and where and until when these further messages wait."""
        self._update(sent_at, partial(self._with_messages, messages=messages))

    def record_end(self, sent_at: float | None, end: End) -> Replacement | None:
        """End the replacement unless it has ended before, and return its record."""
        record = self._update(sent_at, partial(replace, end=end))
        if record is not None and record.end == end and end.kind == "abandoned":
            # While this key exists, the sender of an equal call drops that call and gets the id of the abandoned one.
            self._store.delete_many([CALL_KEY + self._task_id])
        return record

    def record_revoked(self, sent_at: float | None) -> None:
        """Note that the waiting messages will not start, however late a worker discards them."""
        self._update(sent_at, partial(replace, is_revoked=True))

    def _with_messages(self, record: Replacement, messages: Sequence[Message]) -> Replacement:
        seen_at = max([self._now, *(message.eta_at or 0.0 for message in messages)])
        if seen_at >= record.seen_at + _SEEN_INTERVAL_S:
            record = replace(record, seen_at=seen_at)

        queues = {message.queue for message in messages}
        purges = {queue: last_purge(self._store, queue)[0] for queue in queues}
        return replace(record, purges=record.purges | purges)

    def _update(self, sent_at: float | None, change: Callable[[Replacement], Replacement]) -> Replacement | None:
        """Change the record if it is unfinished and belongs to this call. Return what is stored."""

        def write(data: bytes | None) -> Write | None:
            record = decode(self._key, data, Replacement)
            if record is None or record.end is not None or record.sent_at != sent_at:
                return None
            changed = change(record)
            return None if changed == record else (msgspec.msgpack.encode(changed), self._lifetime_s(changed))

        _, stored = update_key(self._store, self._key, write)
        return decode(self._key, stored, Replacement)

    def _lifetime_s(self, record: Replacement) -> float:
        if record.end is not None:
            return record.keep_s
        return max(0.0, record.seen_at - self._now) + _UNFINISHED_S

    # Reading.

    def read(self) -> Replacement | None:
        """Return the record, or None if it has expired or was forgotten. End it first if no worker is going to."""
        data, active = self._store.get_many([self._key, self._active_key])
        record = decode(self._key, data, Replacement)
        if record is None or record.end is not None:
            return record

        # A final result also shows the end. A child may store it before it ends the record, and Celery's workers never
        # end the record.
        result = self.result(record)
        if result is not None:
            ended = (date_of(self._app, result) or self._now, "")
            end = End(ended, "succeeded" if result.state == SUCCESS else "failed", has_result=True)
            return self.record_end(record.sent_at, end)

        if active == ACTIVE and self._now >= record.seen_at + _SEEN_INTERVAL_S:
            self.record_sent(record.sent_at, ())
        has_stopped = record.is_revoked and self._has_stopped()
        if has_stopped or (active is None and self._is_lost(record)):
            # The end is dated back. The call that is asking was made after the loss, and with the present time it would
            # seem to have been made before the end.
            return self.record_end(record.sent_at, End((self._now - ACTIVE_S, ""), "abandoned"))
        return record

    def result(self, record: Replacement) -> Record | None:
        """Return the success or the failure that is stored for this call, and not for an earlier one with its id."""
        result = final_record(self._app, self._task_id)
        if result is None or result.state == REVOKED or _digest(result) == record.earlier_result:
            return None
        return result

    def _has_stopped(self) -> bool:
        """Return whether the work of a revoked replacement is known to have ended. Users often start again at once."""
        broker = self._app._celeriac.producer.broker()
        can_ask_workers = broker.bus is not None and self._app.conf["worker_enable_remote_control"]
        # Under Celery's rules, a revocation reaches only the last task of a replacement, and the others go on.
        if self._app._celeriac.follows_celery or not (broker.facts.admin_sees_all or can_ask_workers):
            return False

        with suppress(CeleriacError):  # a later reader looks again
            return are_idle(self._app, {self._task_id})
        return False

    def _is_lost(self, record: Replacement) -> bool:
        """Return whether a replacement of which no task is running has no waiting message either.

        The absent `ACTIVE_KEY` serves as a lock, so that only one reader searches the broker. A task that starts
        meanwhile overwrites the lock, which shows that the replacement is alive.
        """
        searching = b"searching"
        if not self._store.add_if_absent(self._active_key, searching, ACTIVE_S):
            return False

        is_lost = False
        with suppress(CeleriacError):  # without the broker nothing is known, and a later reader searches again
            result = search_broker(self._app, partial(self._may_start, record), record.purges)
            if result is SearchResult.FOUND:
                self.record_sent(record.sent_at, ())
            else:
                is_lost = result is SearchResult.ABSENT or self._is_presumed_lost(record)

        # One of its tasks may have started during the search.
        return is_lost and self._store.get_many([self._active_key])[0] == searching

    def _may_start(self, record: Replacement, message: Message) -> bool:
        """Return whether a message in the broker belongs to this replacement, and will run when it is delivered."""
        may_owe_undos = COPY_BYTES in message.properties  # it continues a durable task
        if record.is_revoked and self._task_id in revocable_ids(message) and not may_owe_undos:
            return False
        scope = scope_of(message)
        return self._task_id in scope.watched and scope.sent_at == record.sent_at

    def _is_presumed_lost(self, record: Replacement) -> bool:
        """Guess whether the replacement is lost, if the search could not cover all messages of the broker.

        A revoked one is. Any other has to be overdue: briefly if one of its queues was purged, and otherwise by more
        than a backlog is expected to last. Its queues that were not purged must also have no ready messages.
        """
        if record.is_revoked:
            return True

        unpurged = [queue for queue, purge in record.purges.items() if last_purge(self._store, queue)[0] == purge]
        was_purged = len(unpurged) < len(record.purges)
        late_s = self._now - record.seen_at  # a purge may leave delayed messages
        if late_s < (ACTIVE_S if was_purged else BACKLOG_S):
            return False
        return not has_ready_messages(self._app, unpurged)


def _digest(result: Record | None) -> bytes:
    return b"" if result is None else blake2b(result.payload, digest_size=8).digest()


def revoke_replacements(app: AppLike, broker: Broker, task_ids: Sequence[str]) -> None:
    """Let the watched replacements of calls that were just revoked end without waiting for their delayed messages."""
    replaced_ids = set()

    def mark(store: AtomicKvStore) -> None:
        records = store.get_many([REPLACEMENT_KEY + task_id for task_id in task_ids])
        for task_id, data in zip(task_ids, records, strict=True):
            record = decode(REPLACEMENT_KEY + task_id, data, Replacement)
            if record is not None and record.end is None:
                WatchedReplacement(app, store, task_id).record_revoked(record.sent_at)
                replaced_ids.add(task_id)

    if task_ids:
        update_state(app, mark, "revoked replacements count until workers have discarded their tasks")
    make_due(broker, replaced_ids, is_watched)


def is_unfinished(app: AppLike, run: ContinuedRun) -> bool:
    """Return whether a periodic run still goes on in its replacement or its retry. Raises the state store's errors."""
    if run.replaced_id:
        store = app._celeriac.state_store.open("periodic tasks")
        record = WatchedReplacement(app, store, run.replaced_id).read()
        return record is not None and record.end is None

    def is_retry(message: Message) -> bool:
        mark = read_tick_headers(message.headers).mark
        return mark is not None and mark.id == run.id and mark.belongs_to(message.id)

    with suppress(CeleriacError):  # without the broker nothing is known, and the next run searches again
        return search_broker(app, is_retry, ()) is SearchResult.FOUND
    return True
