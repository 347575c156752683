"""Result records in a SQLite store. Each function runs inside the caller's read or write transaction.

Expired results are removed by an incremental table scan. An index on the expiry time would find them at once, but would
cost every task an extra page to read and write. Removal is not urgent, because readers check the expiry anyway. Writers
do record the earliest expiry time. Once that has passed, each sweep, in whichever process, advances the scan a little,
in id order.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Sequence

import msgspec

from celeriac._core.model.message import Record
from celeriac._core.model.states import READY_STATES
from celeriac.adapters.sqlite.connection import SqliteConnection
from celeriac.adapters.sqlite.driver import ClockedConnection

_PAGE_ROWS = 500
"""Rows per transaction, few enough not to keep workers from the writer lock."""
_SCAN_FOR_S = 0.01
"""How long each sweep scans. Sweeps run once a second, so the cost is negligible."""
_WORTHWHILE = _PAGE_ROWS // 10
"""If a page has this many expired rows, more may be expiring just as fast, so the scan continues."""
_PAUSE_FACTOR = 50
"""Ratio of the pause after a scan to the time the scan took, regardless of what expires meanwhile."""
_PAUSE_MAX_S = 3600.0
_NEVER = 1e18

EARLIEST_EXPIRY = "results_earliest_expiry"
"""Key in `meta` of the earliest expiry time. During a scan it covers only the rows already passed."""
_SCAN_STATE = "results_scan"
LOWER_EARLIEST_EXPIRY = "update meta set value=? where name='results_earliest_expiry' and value>?"
"""Statement to run in every transaction that writes an expiring result. Both parameters are the expiry time."""
_SET_META = "insert or replace into meta(name, value) values(?, ?)"


class ExpiryScan(msgspec.Struct, frozen=True):
    """The persisted progress of the scan."""

    after: str | None = None
    """The last id examined, or None if no scan is in progress."""
    worked_s: float = 0.0
    seen: int = 0
    removed: int = 0
    paused_until: float = 0.0
    """Wall-clock time before which no new scan starts."""


_NOT_STARTED = ExpiryScan()
_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(ExpiryScan).decode


def expire_results(connection: SqliteConnection, until: float) -> None:
    """Advance the scan briefly if it is due, or up to the monotonic time `until` while many rows are expired."""
    if not connection.read(_is_due, connection.clock.wall()):
        return
    ends_at = time.monotonic() + _SCAN_FOR_S
    while True:
        scan, removed = connection.write(_scan_page, connection.clock.wall())
        now = time.monotonic()
        is_complete = scan.after is None
        is_worth_continuing = now < ends_at or removed >= _WORTHWHILE
        if is_complete or now >= until or not is_worth_continuing:
            return


def _load(conn: ClockedConnection) -> tuple[ExpiryScan, float]:
    """Return the scan state and the earliest expiry time, or initial values if they are missing or unreadable."""
    found = dict(
        conn.execute("select name, value from meta where name in (?, ?)", (_SCAN_STATE, EARLIEST_EXPIRY)).fetchall()
    )
    try:
        return _decode(found.get(_SCAN_STATE) or b"{}"), float(found.get(EARLIEST_EXPIRY) or 0.0)
    except (msgspec.MsgspecError, ValueError, TypeError):
        return _NOT_STARTED, 0.0


def _is_due(conn: ClockedConnection, now: float) -> bool:
    scan, earliest_at = _load(conn)
    # A pause longer than the maximum was computed before the clock was changed.
    is_paused = now < scan.paused_until <= now + _PAUSE_MAX_S
    return scan.after is not None or (earliest_at <= now and not is_paused)


def _scan_page(conn: ClockedConnection, now: float) -> tuple[ExpiryScan, int]:
    """Scan one batch and return the new state and the number of results removed."""
    began_at = time.monotonic()
    scan, _ = _load(conn)
    if scan.after is None:
        # A new scan begins. It finds the earliest expiry time anew, from the rows that it keeps.
        scan = ExpiryScan("")
        conn.execute(_SET_META, (EARLIEST_EXPIRY, _NEVER))

    rows = conn.execute(
        "select id, expires_at from result where id>? order by id limit ?", (scan.after, _PAGE_ROWS)
    ).fetchall()
    expired = [(task_id,) for task_id, at in rows if at is not None and at <= now]
    conn.executemany("delete from result where id=?", expired)

    left = [at for _, at in rows if at is not None and at > now]
    if left:
        conn.execute(LOWER_EARLIEST_EXPIRY, (min(left), min(left)))

    seen = scan.seen + len(rows)
    removed = scan.removed + len(expired)
    worked_s = scan.worked_s + time.monotonic() - began_at
    if len(rows) == _PAGE_ROWS:
        last_id, _ = rows[-1]
        scan = ExpiryScan(after=last_id, worked_s=worked_s, seen=seen, removed=removed)
    else:
        # A scan that removed most of its rows was worth its cost and needs no pause.
        pause_s = 0.0 if removed * 2 > seen else min(worked_s * _PAUSE_FACTOR, _PAUSE_MAX_S)
        scan = ExpiryScan(paused_until=now + pause_s)

    conn.execute(_SET_META, (_SCAN_STATE, _encode(scan)))
    return scan, len(expired)


_RECORD = (
    "insert into result(id, expires_at, state, content_type, payload) values(?,?,?,?,?) "
    "on conflict(id) do update set expires_at=excluded.expires_at, state=excluded.state, "
    "content_type=excluded.content_type, payload=excluded.payload "
    "where state<>'SUCCESS' or expires_at<=?"
)

_READ_ONE = "select id, state, payload, content_type, expires_at from result where id=?"
_READ_MANY = (
    "select r.id, r.state, r.payload, r.content_type, r.expires_at "
    "from json_each(?) wanted cross join result r on r.id=wanted.value"
)
# SQLite's JSON functions truncate a string at this character, so `read_records` reads an id that has it separately.
_NUL = "\0"


def write_records(conn: ClockedConnection, records: Sequence[Record]) -> None:
    """Store records, never replacing an unexpired SUCCESS."""
    now = conn.clock.wall()
    rows = [
        (one.id, None if one.expires_s is None else now + one.expires_s, one.state, one.content_type, one.payload, now)
        for one in records
    ]
    conn.executemany(_RECORD, rows)

    lifetimes = [one.expires_s for one in records if one.expires_s is not None]
    if lifetimes:
        earliest_at = now + min(lifetimes)
        conn.execute(LOWER_EARLIEST_EXPIRY, (earliest_at, earliest_at))


def write_unless_ready(conn: ClockedConnection, record: Record) -> bool:
    """Store a record unless the task has a final state, and return whether it was stored."""
    (stored,) = read_records(conn, [record.id])
    if stored is not None and stored.state in READY_STATES:
        return False
    write_records(conn, [record])
    return True


def read_records(conn: ClockedConnection, ids: Sequence[str]) -> list[Record | None]:
    """Return the records in the order of `ids`, with None for unknown or expired ones.

    One statement reads them all, so they come from one snapshot.
    """
    if len(ids) == 1:
        rows = conn.execute(_READ_ONE, (ids[0],)).fetchall()
    else:
        rows = conn.execute(_READ_MANY, (json.dumps(list(ids)),)).fetchall() if ids else []
        for odd in [task_id for task_id in ids if _NUL in task_id]:
            rows += conn.execute(_READ_ONE, (odd,)).fetchall()

    now = conn.clock.wall()
    found = {
        task_id: Record(task_id, state, payload, content_type=content_type)
        for task_id, state, payload, content_type, expires_at in rows
        if expires_at is None or expires_at > now
    }
    return [found.get(task_id) for task_id in ids]


def forget_records(conn: ClockedConnection, ids: Iterable[str]) -> None:
    """Delete records; unknown ids are ignored."""
    conn.executemany("delete from result where id=?", [(task_id,) for task_id in ids])
