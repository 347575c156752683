"""The sender's shortcut for debounced tasks, which publishes a call with a delay and cancels the call before it.

It applies to calls that nothing depends on. Workers decide about all others (`celeriac._features.equal_calls.gate`),
and learn of the last call from here through ``debounce-sent:KEY``.

Several senders may make equal calls at once, and any of them may stall or die. They have to agree on which call is the
later one without comparing their clocks. A sender therefore takes three steps:

1. It takes a *ticket*, which is the next number of a counter in the state store.
2. It publishes its call.
3. It enters the call in the record of the current burst. Of this call and the one that was there, the one with the
   lower ticket is cancelled, and ``debounce-call:ID`` names its successor.

A call is thus cancelled only in favor of a message that was published after the call began. A sender that stops after
any of the steps causes at most an extra run.

The record of a burst expires when its last call is due, so a call that may have started is never cancelled. Such a call
must still not be retried after a later one, whose work it could undo. ``debounce-last:KEY`` therefore keeps its id
beyond the burst. The next sender reads that id before it takes its ticket, and after its publish marks the call in
``debounce-repeat:ID``. A worker looks for that mark before a retry or a repeated run.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from celeriac._client.protocols import AppLike, TaskLike
from celeriac._core.model.errors import BackendError, BackendUnavailable, ImproperlyConfigured, OperationalError
from celeriac._core.model.ids import new_id
from celeriac._core.model.policy import Debounce
from celeriac._core.model.ports import AtomicKvStore, Broker, BrokerAdmin
from celeriac._core.model.ports.stores import KvEntry
from celeriac._core.model.shield import shield
from celeriac._core.model.ticks import TICK_HEADER
from celeriac._core.runtime.throttle import LogThrottle
from celeriac._features.equal_calls.rules import ComparedCall
from celeriac._features.equal_calls.unique import call_key

log = logging.getLogger("celeriac.client")

_KEEP_S = 3600.0
"""How long cancellations outlast their burst."""
REPEAT_KEEP_S = 86400.0
"""For how long after a call a later one supersedes its retries."""
_TRIES_MAX = 100
"""A try fails only because another sender has succeeded."""
_MARGIN_S = 1.0
"""A burst takes no call this close to its end, which leaves a sender the time to cancel the call before."""
_COUNTER_DIGITS = 2
"""Keys whose digests end alike share a counter. Counters never expire, because a ticket is taken before its burst is known."""
_CALL_KEY = "debounce-call:"
SENT_KEY = "debounce-sent:"
_LAST_KEY = "debounce-last:"
_REPEAT_KEY = "debounce-repeat:"
_warnings = LogThrottle(1, 60.0)


class _Burst(msgspec.Struct, frozen=True):
    name: str
    ends_at: float
    """The POSIX time by which its last call is due."""
    ticket: int = 0
    task_id: str = ""
    """The call with the highest ticket so far."""


class _Ticket(NamedTuple):
    burst: _Burst
    """The record of the burst, with the ticket of this call."""
    earlier_id: str
    """The last equal call that was sent before the ticket was taken, or empty."""
    stored: bytes
    """The record of the burst as this sender last saw it in the store."""


class _LaterCall(msgspec.Struct, frozen=True):
    key: str
    task_id: str


def check_times(task: TaskLike, debounce: Debounce, options: Mapping[str, Any]) -> None:
    """Raise ValueError if a call has a time of its own, or would expire while it waits."""
    is_tick = TICK_HEADER in (options.get("headers") or ())  # its countdown is a scheduler's jitter
    for name in ("eta",) if is_tick else ("eta", "countdown"):
        if options.get(name) is not None:
            raise ValueError(f"{name}: {task.name} has debounce, which decides when a call runs; leave {name} out")
    expires = options.get("expires")
    expires_s = expires.total_seconds() if isinstance(expires, timedelta) else expires
    if isinstance(expires_s, (int, float)) and expires_s <= debounce.wait_s:
        raise ValueError(f"expires: the call would expire within the debounce of {task.name} ({debounce.wait_s:g} s)")


def require_cancellations(broker: Broker, task_name: str) -> BrokerAdmin:
    """Return the broker's `admin`, or raise ImproperlyConfigured if it cannot cancel the superseded calls of a task."""
    if not broker.facts.cancels or broker.admin is None:
        raise ImproperlyConfigured(
            f"option debounce of task {task_name} needs a broker that stores cancellations, which the "
            f"{broker.facts.name} broker does not; set state_backend, or use another broker"
        )
    return broker.admin


def send_last(task: TaskLike, debounce: Debounce, key: str, publish: Callable[[float], ComparedCall]) -> None:
    """Call `publish`, and cancel the call that this one supersedes. Later failures are only logged.

    Args:
        task: The task.
        debounce: Its options.
        key: The name that the calls of one burst share.
        publish: Publishes the call at once with a delay in seconds, and returns it. Its errors propagate.

    Raises:
        ImproperlyConfigured: There is no state store, or the broker cannot cancel. Nothing was sent.
    """
    app = task.app
    place = None
    shield.mine.enter()  # a time limit must not interrupt the store's connection
    try:
        try:
            store = app._celeriac.state_store.open(f"option debounce of task {task.name}")
            broker = require_cancellations(app._celeriac.producer.broker(), task.name)
            if ticket := _take_ticket(store, key, debounce, app._celeriac.times.wall()):
                place = store, broker, ticket
        except (OperationalError, BackendError) as exc:
            _warn(task, exc)
        if place is None:
            publish(debounce.wait_s)
            return
        store, broker, ticket = place
        ends_at = ticket.burst.ends_at
        call = publish(max(0.0, min(debounce.wait_s, ends_at - app._celeriac.times.wall())))
        ttl_s = min(debounce.wait_s, ends_at - app._celeriac.times.wall())
        keep_s = debounce.wait_s + _KEEP_S
        try:
            if pair := _enter(store, key, ticket, call, ttl_s, keep_s):
                loser, winner = pair
                broker.cancel([loser], keep_s)
                log.debug("Task %s[%s] is superseded by %s", task.name, loser, winner, extra={"action": "superseded"})
        except (OperationalError, BackendError) as exc:
            _warn(task, exc)
    finally:
        shield.mine.leave()


def _take_ticket(store: AtomicKvStore, key: str, debounce: Debounce, now: float) -> _Ticket | None:
    """Join or begin a burst. None leaves the call out."""
    margin_s = min(_MARGIN_S, debounce.wait_s / 4)
    counter = f"debounce-tickets:{key[-_COUNTER_DIGITS:]}"
    for _ in range(_TRIES_MAX):
        (value, earlier_id), ticket = store.get_then_incr([key, _LAST_KEY + key], counter)
        burst = _decode(value)
        # A far later end is from another debounce_max. A slightly later one is from a sender whose clock is ahead.
        if burst is None or not now + margin_s < burst.ends_at <= now + 2 * debounce.max_s:
            burst = _Burst(new_id(), now + debounce.max_s)
            if not store.compare_and_set(key, value, msgspec.json.encode(burst), debounce.wait_s):
                continue
        if ticket <= burst.ticket:  # the store has lost the counter
            return None
        own_burst = _Burst(burst.name, burst.ends_at, ticket)
        return _Ticket(own_burst, (earlier_id or b"").decode(), stored=msgspec.json.encode(burst))
    return None


def _enter(
    store: AtomicKvStore, key: str, ticket: _Ticket, call: ComparedCall, ttl_s: float, keep_s: float
) -> tuple[str, str] | None:
    """Enter a published call. Return the id that is superseded, which may be its own, and the id that supersedes it."""
    task_id = call.id

    def marks(loser: str) -> list[KvEntry]:
        entries = [
            (_LAST_KEY + key, task_id.encode(), REPEAT_KEEP_S),
            (SENT_KEY + key, msgspec.msgpack.encode(call), keep_s),
        ]
        if ticket.earlier_id not in {"", loser, task_id}:
            later_call = msgspec.json.encode(_LaterCall(key, task_id))
            entries.append((_REPEAT_KEY + ticket.earlier_id, later_call, REPEAT_KEEP_S))
        if loser:
            entries.append((_CALL_KEY + loser, task_id.encode(), keep_s))
        return entries

    own_burst = replace(ticket.burst, task_id=task_id)
    value = ticket.stored
    for _ in range(_TRIES_MAX if ttl_s > 0 else 0):
        burst = _decode(value)
        if burst is None or burst.name != own_burst.name:
            break
        if burst.ticket > own_burst.ticket:
            store.set(_CALL_KEY + task_id, burst.task_id.encode(), keep_s)
            return task_id, burst.task_id
        if store.replace_then_set(value, (key, msgspec.json.encode(own_burst), ttl_s), marks(burst.task_id)):
            return (burst.task_id, task_id) if burst.task_id else None
        value = store.get_many([key])[0] or b""
    for mark in marks(loser=""):
        store.set(*mark)
    return None


def _decode(value: bytes | None) -> _Burst | None:
    with suppress(msgspec.DecodeError):  # a record in another format is replaced
        return None if value is None else msgspec.json.decode(value, type=_Burst)
    return None


def _warn(task: TaskLike, error: Exception) -> None:
    if _warnings.allow(time.monotonic()):
        text = "Task %s may run more often than its debounce allows: %s"
        log.warning(text, task.name, error, extra={"action": "debounce_skipped"})


def is_repeat_superseded(task: TaskLike, task_id: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Return whether a call that has run before must not run again, because an equal call was sent since."""
    debounce = task._celeriac.policy.debounce
    if debounce is None:
        return False
    try:
        later_call = _later_call(task.app._celeriac.state_store.open(f"option debounce of task {task.name}"), task_id)
    except (ImproperlyConfigured, OperationalError, BackendError) as exc:
        _warn(task, exc)
        return False
    # A retry may have arguments that the later call does not stand for.
    return later_call is not None and later_call.key == call_key("debounce", debounce.by, task, args, kwargs)


def superseded_among(app: AppLike, task_ids: Sequence[str]) -> list[str]:
    """Return those calls that have run, and were followed by an equal call. Raises BackendUnavailable."""
    try:
        store = app._celeriac.state_store.open("debounced tasks")
    except BackendUnavailable:
        raise
    except ImproperlyConfigured:  # no task is debounced
        return []
    marks = store.get_many([_REPEAT_KEY + task_id for task_id in task_ids])
    return [task_id for task_id, mark in zip(task_ids, marks, strict=True) if mark is not None]


def _later_call(store: AtomicKvStore, task_id: str) -> _LaterCall | None:
    (value,) = store.get_many([_REPEAT_KEY + task_id])
    with suppress(msgspec.DecodeError):  # a record in another format supersedes nothing
        return None if value is None else msgspec.json.decode(value, type=_LaterCall)
    return None


def successor_of(app: AppLike, task_id: str, *, has_run: bool = False) -> str:
    """Return the id of the call that has superseded this one, or an empty string if none is known.

    With `has_run`, that includes a call that supersedes only its retries.
    """
    with suppress(ImproperlyConfigured, OperationalError, BackendError):  # the caller only explains
        store = app._celeriac.state_store.open("debounced tasks")
        (value,) = store.get_many([_CALL_KEY + task_id])
        if value:
            return value.decode()
        later_call = _later_call(store, task_id) if has_run else None
        return "" if later_call is None else later_call.task_id
    return ""
