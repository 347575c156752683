"""The record of a leader, and what senders and operators read from it or change in it.

The leader's own worker writes it (`recorder.py`), and those of equal calls follow it (`gate.py`).
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from functools import partial
from typing import Literal

from msgspec import Struct

from celeriac._client.protocols import AppLike
from celeriac._core.model.errors import BrokerRejected
from celeriac._core.model.marks.equal_calls import Moment
from celeriac._core.model.message import Priority, Record
from celeriac._core.model.ports import AtomicKvStore
from celeriac._features.equal_calls import rules
from celeriac._features.equal_calls.decoding import decode, decode_history
from celeriac._features.equal_calls.replacements import WatchedReplacement
from celeriac._features.equal_calls.rules import HISTORY_KEY, ComparedCall, KeyHistory
from celeriac._features.equal_calls.unique import CALL_KEY, RUN_KEY, date_of, final_record, update_state


class LeaderRecord(Struct, frozen=True, omit_defaults=True):
    """The record of a leader in the state store, which shows how far it has got."""

    key: str
    nesting: int
    """How many calls of `Task.replace` have led to the leader. A replacement keeps the id, and has a higher number."""
    phase: Literal["running", "queued", "replaced", "ended"] = "running"
    """It is ``queued`` while another delivery is to continue the run, and ``replaced`` after `Task.replace`."""
    outcome: Record | None = None
    queue: str = ""
    purge: str = ""
    """The random name of the last purge of `queue` before the leader was queued there, or "" if there was none."""
    cleared_links: tuple[str, ...] = ()
    """The attributes of its request that the leader has emptied, as with ``self.request.chain = None``."""
    has_succeeded: bool = False
    """Whether the leader has succeeded.

    It matters if there is no `outcome`, which is so after a success whose value could not be stored, and after a
    replacement that has left no result.
    """
    ended: Moment | None = None
    """When the body has ended, which is before anyone can have seen its result."""
    debounced_call: ComparedCall | None = None
    """The leader, if later calls can supersede its retries."""
    had_arrays: bool = False
    """Whether the value in `outcome` had arrays, which a next step must not get as lists without asking for them."""


def is_lower_priority(app: AppLike, priority: Priority, other: Priority) -> bool:
    """Return whether `priority` is lower than `other` on the app's broker."""
    try:
        return app._celeriac.producer.unopened_broker().is_lower_priority(priority, other)
    except BrokerRejected:  # another client has sent an invalid one; this answer costs at most an extra run
        return True


def end_of(app: AppLike, store: AtomicKvStore, leader: ComparedCall) -> Moment | None:
    """Return when a leader has got its final state, or None if it has none or is lost.

    A `Moment` is a time and an id that orders equal times. The id is empty where only the time is known.
    """
    if leader.ended is not None:
        return leader.ended

    (data,) = store.get_many([RUN_KEY + leader.id])
    run = decode(RUN_KEY + leader.id, data, LeaderRecord)
    if run is None:
        return None

    if run.phase == "ended":
        return run.ended
    if run.phase == "replaced":
        replacement = WatchedReplacement(app, store, leader.id).read()
        if replacement is None:  # it has expired, and senders need an end to begin anew
            return leader.started_at, ""
        return None if replacement.end is None else replacement.end.at

    # A node stores a result without updating the record, and a child may store it first.
    record = final_record(app, leader.id)
    done_at = None if record is None else date_of(app, record)
    if done_at is None or done_at <= leader.started_at:  # the id was used before
        return None
    return done_at, ""


def last_end_of(app: AppLike, store: AtomicKvStore, key: str, *, sent_since: float) -> Moment | None:
    """Return when a run of a key has last finished, or None.

    The newest leader always counts. An earlier one counts only if it was sent after `sent_since`.
    """
    leaders = read_history(store, key).leaders
    recent = [leader for leader in leaders if leader is leaders[-1] or leader.stamp.sent_at > sent_since]
    return max(filter(None, (end_of(app, store, leader) for leader in recent)), default=None)


def read_history(store: AtomicKvStore, key: str) -> KeyHistory:
    """Return the stored history of a key, or an empty one."""
    (data,) = store.get_many([HISTORY_KEY + key])
    return decode_history(key, data)


def successors_of_runs(app: AppLike, store: AtomicKvStore, task_ids: Sequence[str]) -> dict[str, str]:
    """Return the debounced calls that have started and must not run again, each with the id of the later call."""
    keys = [RUN_KEY + task_id for task_id in task_ids]
    runs = [decode(key, data, LeaderRecord) for key, data in zip(keys, store.get_many(keys), strict=True)]
    calls = [(run.debounced_call, run.key) for run in runs if run is not None and run.debounced_call is not None]
    successors = {}
    for call, key in calls:
        if later := rules.successor_of_run(read_history(store, key), call, partial(is_lower_priority, app)):
            successors[call.id] = later.id
    return successors


def forget_revoked_calls(app: AppLike, task_ids: Sequence[str], *, begun_ids: Container[str]) -> None:
    """Free the keys of revoked calls that have not ended, so that senders publish equal calls again.

    The leader's record shows whether a call has ended. Its result would not, because results may be ignored.

    A call that is running may still succeed, so it keeps its record, and workers make equal calls wait for its end.
    The durable tasks in `begun_ids` keep their records too, because they might undo the work of the next run.
    """

    def forget(store: AtomicKvStore) -> None:
        records = store.get_many([RUN_KEY + task_id for task_id in task_ids])
        freed_keys = []
        for task_id, data in zip(task_ids, records, strict=True):
            run = decode(RUN_KEY + task_id, data, LeaderRecord)
            if run is not None and run.phase == "queued" and task_id not in begun_ids:
                store.compare_and_set(RUN_KEY + task_id, data, None, None)
            if run is None or run.phase != "ended":
                freed_keys.append(CALL_KEY + task_id)
        if freed_keys:
            store.delete_many(freed_keys)

    if task_ids:
        update_state(app, forget)
