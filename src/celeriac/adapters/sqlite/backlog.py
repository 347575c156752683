"""`Backlog` for a SQLite store.

A cursor is 0, a due time and a key in the table ``due``, or 1, a rank and a key among the ready messages.
"""

from __future__ import annotations

import math
import sqlite3
import time
from collections.abc import Iterable, Sequence
from typing import Any

from celeriac.adapters.base.backlog import Position, decode_position, encode_cursor, spread
from celeriac.adapters.base.priorities import LEVELS
from celeriac.adapters.sqlite import messages as messages_sql
from celeriac.adapters.sqlite.admin import decode_or_placeholder
from celeriac.adapters.sqlite.lanes import HAS_LANE, LAST_FRACTION
from celeriac.adapters.sqlite.store import SqliteStore
from celeriac.adapters.sqlite.wakeup import queue_fifo_name
from celeriac.model.ids import created_at
from celeriac.model.message import WaitingState
from celeriac.model.ports.backlog import Change, QueueMeasure, ScannedMessage, ScanStep

_QUEUE = "queue=(select id from queue where name=:queue)"
_DUE, _READY, _BLOCKED = f"due where {_QUEUE}", f"ready where {_QUEUE}", f"ordered where {_QUEUE} and is_blocked=1"
# A message keeps its position when its lane is freed, so a scan cannot miss it.
_PARTS = (("due_at", (_DUE,)), ("rank", (_READY, _BLOCKED)))
_FRONT_LANES_MAX = 100
"""How many lanes of a priority are searched for its oldest message."""
_NEAR_MAX = 2000
"""How many of the messages that were stored after an id was generated are searched for that id."""


class SqliteBacklog:
    """The `Backlog` of a SQLite store. Thread-safe."""

    def __init__(self, store: SqliteStore) -> None:
        self._store = store

    def scan(self, queue: str, state: WaitingState | None, cursor: str | None, limit: int) -> ScanStep:
        """Read the next waiting messages after `cursor`."""
        return self._store.main.read(_scan, queue, state, cursor, limit)

    def change(
        self, queue: str, state: WaitingState | None, cursor: str | None, limit: int, change: Change
    ) -> ScanStep:
        """Change the next waiting messages after `cursor`."""
        step = self.scan(queue, state, cursor, limit)
        rewritten = [(old, new) for old in step.messages if (new := change.rewrite(old)) != "keep"]
        changes = [(old, None if isinstance(new, str) else messages_sql.pack([new])[0]) for old, new in rewritten]
        if not changes:
            return ScanStep([], step.cursor)
        changed = self._store.main.write(_change, queue, changes, change.makes_ready)
        freed = {queue for old in changed if old.message.ordered}
        for target in freed | {new.queue for _, new in changes if new is not None}:
            self._store.wakeups.notify(queue_fifo_name(target))
        return ScanStep(changed, step.cursor)

    def seek(self, queue: str, state: WaitingState, task_id: str) -> str | None:
        """Return a cursor shortly before a task, if one is found."""
        return self._store.main.read(_seek, queue, state, task_id)

    def sample(self, queue: str, state: WaitingState, size: int, total: int) -> Sequence[ScannedMessage]:
        """Return about `size` messages from all parts of a queue."""
        return self._store.main.read(_sample, queue, state, size, total)

    def fronts(self, queue: str) -> Sequence[ScannedMessage]:
        """Return the first ready message of each priority."""
        return self._store.main.read(_fronts, queue)

    def measure(self, queue: str, mark: object = None) -> QueueMeasure:
        """Count the waiting messages, and those that have arrived since `mark`."""
        return self._store.main.read(_measure, queue, mark)


def _read(conn: sqlite3.Connection, queue: str, start: Position, limit: int, **bounds: float) -> list[ScannedMessage]:
    """Return the messages of one part after `start`. `until` bounds the due time or rank, and `skip` is an offset."""
    part, place, key = start
    (column, sources), now = _PARTS[part], time.time()
    # Two ranges, because SQLite does not seek to a pair of values that ends with the rowid.
    ranges = (f"{column}=:place and key>:key", f"{column}>:place and {column}<=:until")
    columns = f"select {column}, key, attempt, crashes from"
    selects = [f"{columns} {source} and {each}" for source in sources for each in ranges]
    rows = conn.execute(
        f"select {column}, w.key, attempt, crashes, data from ({' union all '.join(selects)} "  # noqa: S608
        f"order by {column}, key limit :limit offset :skip"
        f") w cross join message m on m.key=w.key order by {column}, w.key",
        {"queue": queue, "place": place, "key": key, "limit": limit, "until": math.inf, "skip": 0, **bounds},
    )
    return [
        ScannedMessage(
            decode_or_placeholder(key, data),
            "delayed" if not part and place > now else "ready",
            place if not part and place > now else None,
            attempt,
            crashes,
            key / 1e6,
            encode_cursor(part, place, key),
        )
        for place, key, attempt, crashes, data in rows
    ]


def _scan(conn: sqlite3.Connection, queue: str, state: WaitingState | None, cursor: str | None, limit: int) -> ScanStep:
    """Return the next messages after `cursor`."""
    now = time.time()
    part, place, key = decode_position(cursor) if cursor else (0, now if state == "delayed" else 0.0, 0)
    found = [] if part else _read(conn, queue, (0, place, key), limit, until=now if state == "ready" else math.inf)
    if state != "delayed" and len(found) < limit:
        found += _read(conn, queue, (1, place, key) if part else (1, 0, 0), limit - len(found))
    after = found[-1].cursor if len(found) == limit else None
    return ScanStep([each for each in found if state in {None, each.state}], after)


def _change(
    conn: sqlite3.Connection,
    queue: str,
    changes: Iterable[tuple[ScannedMessage, messages_sql.PackedMessage | None]],
    makes_ready: bool,
) -> list[ScannedMessage]:
    """Replace each message that still waits, or delete it if it has no replacement. Return those messages."""
    changed: list[ScannedMessage] = []
    deleted: list[int] = []
    targets: dict[str, int] = {}
    for old, new in changes:
        part, place, key = decode_position(old.cursor)
        column, sources = _PARTS[part]
        values = {"queue": queue, "place": place, "key": key}
        for source in sources:
            where = f"from {source} and {column}=:place and key=:key"
            due_at = "null" if source == _READY else "due_at"
            if row := conn.execute(f"select rank, attempt, crashes, {due_at} {where}", values).fetchone():
                break
        else:
            continue
        if source == _BLOCKED and new is not None and new.queue == queue:
            conn.execute("update ordered set due_at=null where key=?", (key,))
        else:
            conn.execute(f"delete {where}", values)
        changed.append(old)
        if new is None:
            deleted.append(key)
            continue
        conn.execute("update message set data=? where key=?", (new.data, key))
        if new.queue not in targets:
            conn.execute("insert or ignore into queue(name) values(?)", (new.queue,))
            (targets[new.queue],) = conn.execute("select id from queue where name=?", (new.queue,)).fetchone()
        state_row = targets[new.queue], row[0], row[1], row[2]
        if new.queue != queue:
            messages_sql.enqueue_as_new(conn, key, state_row, None if makes_ready else row[3])
        elif source != _BLOCKED:
            messages_sql.enqueue(conn, key, state_row, None if makes_ready else row[3])
    messages_sql.start_cancellation_expiry(conn, deleted)
    conn.executemany("delete from message where key=?", [(key,) for key in deleted])
    return changed


def _seek(conn: sqlite3.Connection, queue: str, state: WaitingState, task_id: str) -> str | None:
    """Look for a task among the messages that were stored soon after its id was generated."""
    if (at := created_at(task_id)) is None:
        return None
    near = conn.execute(
        "select key, data from (select key, data from message where key>=? order by key limit ?) where instr(data, ?)",
        (int(at * 1e6), _NEAR_MAX, task_id.encode(errors="replace")),
    )
    for key, data in near.fetchall():
        message = decode_or_placeholder(key, data)
        if (message.id, message.queue) == (task_id, queue):
            if state == "delayed":
                return None if message.eta_at is None else encode_cursor(0, message.eta_at, key - 1)
            return encode_cursor(1, messages_sql.pack([message])[0].rank, key - 1)
    return None


def _sample(conn: sqlite3.Connection, queue: str, state: WaitingState, size: int, total: int) -> list[ScannedMessage]:
    """Return messages at evenly spread positions. Keys are times, so positions have to be counted in the index."""
    now = time.time()
    starts: list[Position] = [(0, now, 0)] if state == "delayed" else [(0, 0.0, 0), (1, 0, 0)]
    until = now if state == "ready" else math.inf
    found: list[ScannedMessage] = []
    one: Sequence[ScannedMessage] = []
    passed = 0
    for index in spread(total, size):
        while starts and not (one := _read(conn, queue, starts[0], 1, skip=index - passed, until=until)):
            del starts[0]
        if not starts:
            break
        found += one
        starts[0], passed = decode_position(one[0].cursor), index + 1
    return found


def _fronts(conn: sqlite3.Connection, queue: str) -> list[ScannedMessage]:
    """Return the first message that is due, and the oldest ready one of each priority."""
    found = _read(conn, queue, (0, 0.0, 0), 1, until=time.time())
    for priority in range(LEVELS):
        firsts: list[ScannedMessage] = []
        start: Position = (1, priority, 0)
        while len(firsts) < _FRONT_LANES_MAX and (
            first := _read(conn, queue, start, 1, until=priority + LAST_FRACTION)
        ):
            firsts += first
            start = (1, decode_position(first[0].cursor)[1], 2**62)
        found += sorted(firsts, key=lambda each: each.stored_at or 0.0)[:1]
    return found


_RANKS = f"rank in ({','.join(map(str, range(LEVELS)))})"
_MEASURE = f"""
select (select count(*) from {_READY}) + (select count(*) from {_BLOCKED}),
  (select count(*) from {_READY} and {_RANKS} and key>:mark) + (select count(*) from {_BLOCKED} and key>:mark)
    + (select count(*) from ready indexed by ready_in_lane where {_QUEUE} and {HAS_LANE} and key>:mark),
  count(*), ifnull(sum(key>:mark), 0), (select ifnull(max(key), 0) from message) from {_DUE}
"""  # noqa: S608 - our own constants


def _measure(conn: sqlite3.Connection, queue: str, mark: object) -> QueueMeasure:
    """Count the waiting messages, and those whose keys are larger than `mark`."""
    row: Sequence[Any] = conn.execute(_MEASURE, {"queue": queue, "mark": mark}).fetchone()
    ready, new_ready, delayed, new_delayed, last_key = row
    return QueueMeasure(ready + delayed, new_ready + new_delayed if mark and ready > new_ready else None, last_key)
