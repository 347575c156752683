"""`Backlog` for SQL tables: reading and changing the messages that wait in a queue.

The row of a waiting message is in one of three states: DELAYED, READY, or IN_LANE, which means ready in a lane. A
DELAYED row whose time has come keeps its state until a consumer changes it, but counts as ready here.

A scan reads a queue in short pages. The cursor from which the next page continues is the state, the precedence and the
id of a row, so that every page reads a range of one index.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache, partial
from itertools import compress, product
from typing import TYPE_CHECKING, Any

import sqlalchemy as sa

from celeriac._core.model.marks.internal_tasks import INTERNAL_TASKS
from celeriac._core.model.message import WaitingState
from celeriac._core.model.ports.backlog import (
    DELAYED_SEARCH_MAX,
    SEEK_RANGE,
    Backlog,
    Change,
    QueueMeasure,
    ScannedMessage,
    ScanPage,
)
from celeriac._core.runtime.batches import batched
from celeriac.adapters.base.backlog import (
    REQUEST_BYTES_MAX,
    PagePart,
    Position,
    change_in_parts,
    decode_position,
    encode_cursor,
    limit_per_queue,
    spread,
    task_names,
    text_in_all,
)
from celeriac.adapters.sql.by_key import delete_rows, lock_rows
from celeriac.adapters.sql.cancellations import decode_ancestors
from celeriac.adapters.sql.database import BATCH_ROWS, Database, Row
from celeriac.adapters.sql.deadlines import BULK
from celeriac.adapters.sql.dialects import NOW, POSTGRESQL
from celeriac.adapters.sql.lanes import LaneClaims
from celeriac.adapters.sql.messages import (
    IS_DUE,
    LOCKS_LANE,
    READY_AGAIN,
    in_state,
    m,
    notifications_of,
    notify_queues,
    rows_of,
)
from celeriac.adapters.sql.schema import DELAYED, IN_LANE, ORDERED_PRECEDENCE, POSITION, READY, decode_stored, message
from celeriac.adapters.sql.sizes import SIZE, within_bytes
from celeriac.adapters.sql.statements import notify

if TYPE_CHECKING:
    from celeriac.adapters.sql.by_key import Query

_PROBES_PER_ROW_MAX = 10
"""A sample guesses ids only if at least one in this many belongs to the queue. Otherwise it counts through the index."""
_WAITING = (DELAYED, READY, IN_LANE)
"""In the order of a scan."""
_LATER = sa.case((in_state(DELAYED) & (m.due_at > NOW), m.due_at))
"""The due time of a message that is not due yet, and NULL for any other."""
_ROWS = sa.select(
    m.state, m.precedence, m.id, m.queue, m.attempt, m.crashes, m.history, m.data, _LATER.label("later_at")
)
_IS_READY = m.state.in_((IN_LANE, READY))


class SqlBacklog(Backlog):
    """The `Backlog` of a database. Thread-safe."""

    def __init__(self, db: Database, lanes: LaneClaims) -> None:
        self._db = db
        self._lanes = lanes

    def scan(self, queue: str, state: WaitingState | None, cursor: str | None, limit: int) -> ScanPage:
        """Read the next waiting messages after `cursor`."""
        return self._scan_part(queue, state, cursor, limit).page

    def _scan_part(self, queue: str, state: WaitingState | None, cursor: str | None, limit: int) -> PagePart:
        start = decode_position(cursor) if cursor else (DELAYED, 0, 0)
        return self._db.read(_scan, queue, state, start, limit, timeout=BULK)

    def change(
        self, queue: str, state: WaitingState | None, cursor: str | None, limit: int, change: Change
    ) -> ScanPage:
        """Change the next waiting messages after `cursor`."""
        return change_in_parts(partial(self._change_part, queue, state, change), cursor, limit)

    def _change_part(
        self, queue: str, state: WaitingState | None, change: Change, cursor: str | None, limit: int
    ) -> PagePart:
        page, left = self._scan_part(queue, state, cursor, limit)
        rewritten = [(old, new) for old in page.messages if (new := change.rewrite(old)) != "keep"]
        changes = [(old, None if isinstance(new, str) else rows_of([new])[0]) for old, new in rewritten]
        changed = self._db.write(_change, queue, changes, change.makes_ready) if changes else []
        return PagePart(ScanPage(changed, page.cursor), left)

    def seek(self, queue: str, state: WaitingState, task_id: str) -> str | None:
        """Return a cursor shortly before a task, if one is found."""
        return self._db.read(_seek, queue, state, task_id, timeout=BULK)

    def seek_delayed(self, ids: Sequence[str]) -> Sequence[tuple[str, str]]:
        """Return queues with cursors shortly before the delayed messages of these tasks.

        This includes the messages that run in the name of these tasks, such as the steps of their workflows, but only
        if they are among the `DELAYED_SEARCH_MAX` messages that are due next.
        """
        return self._db.read(_seek_delayed, ids)

    def queues_held_up_by(self, ids: Sequence[str]) -> Sequence[str]:
        """Return the queues in which one of these tasks is a delayed message of an ordered lane."""
        rows = self._db.read(_locate, ids, _LOCKING_LANES)
        return sorted({row.queue for row in rows if row.state == DELAYED and row.precedence == ORDERED_PRECEDENCE})

    def sample(self, queue: str, state: WaitingState, size: int, total: int) -> Sequence[ScannedMessage]:
        """Return about `size` messages from all parts of a queue."""
        return self._db.read(_sample, queue, state, size, total, timeout=BULK)

    def fronts(self, queue: str) -> Sequence[ScannedMessage]:
        """Return the first ready message of each priority."""
        return self._db.read(_fronts, queue, timeout=BULK)

    def next_tasks(self, queues: Sequence[str], limit: int) -> set[str]:
        """Return the names of the tasks that come next in these queues."""
        filled = self._db.read(_filled_states, queues)
        names: set[str] = set()
        for queue, states in filled.items():
            count = limit_per_queue(limit, len(filled))
            in_lanes = self._db.write(self._lanes.next_ids, queue, count) if IN_LANE in states else []
            names |= self._db.read(_next_tasks, queue, states, count, in_lanes)
        return names

    def measure(self, queue: str, mark: object = None) -> QueueMeasure:
        """Count the waiting messages, and those that have arrived since `mark`."""
        return self._db.read(_measure, queue, mark, timeout=BULK)


def _view(row: Any) -> ScannedMessage:
    state: WaitingState = "ready" if row.later_at is None else "delayed"
    cursor = encode_cursor(row.state, row.precedence, row.id)
    stored, stored_at = decode_stored(row.data)
    return ScannedMessage(
        stored,
        state,
        due_at=row.later_at,
        attempt=row.attempt,
        crashes=row.crashes,
        stored_at=stored_at,
        cursor=cursor,
        history=row.history,
    )


def _scan(conn: sa.Connection, queue: str, state: WaitingState | None, start: Position, limit: int) -> PagePart:
    """Return the next messages after `start`: the delayed rows, the ready ones, and then those in lanes.

    `state` is the state that the caller asks for, "ready" or "delayed". `stored` is the state of the cursor's row in
    the table.
    """
    stored, precedence, key = start
    # The scan goes on in the cursor's state: the rest of its precedence, then the later precedences. The later states
    # follow. A delayed row that is due counts as ready.
    first = IS_DUE if stored == DELAYED and state == "ready" else in_state(stored)
    precedence = int(min(max(precedence, 0), ORDERED_PRECEDENCE))
    ranges: list[Any] = [first & (m.precedence == precedence) & (key < POSITION), first & (m.precedence > precedence)]
    if state != "delayed":
        ranges += map(in_state, _WAITING[_WAITING.index(stored) + 1 :])

    found: list[ScannedMessage] = []
    total_bytes = 0
    is_full = False
    for where in ranges:
        query = _ROWS.where(where, m.queue == queue).order_by(m.precedence, POSITION).limit(limit - len(found))
        if conn.dialect.name == POSTGRESQL:
            query = within_bytes(query.add_columns(SIZE), *_ROWS.selected_columns.keys())
        rows = conn.execute(query).all()
        found += map(_view, rows)

        total_bytes += sum(len(row.data) for row in rows)
        is_full = len(found) == limit or total_bytes >= REQUEST_BYTES_MAX
        if is_full:
            break

    after = found[-1].cursor if is_full else None
    return PagePart(ScanPage([each for each in found if state in {None, each.state}], after), limit - len(found))


def _change(
    conn: sa.Connection, queue: str, changes: Sequence[tuple[ScannedMessage, Row | None]], makes_ready: bool
) -> list[ScannedMessage]:
    """Replace each message that still waits, or delete it if it has no replacement. Return those messages."""
    old_by_key: dict[int, ScannedMessage] = {}
    new_by_key: dict[int, Row | None] = {}
    for old, new in changes:
        _, _, key = decode_position(old.cursor)
        old_by_key[key] = old
        new_by_key[key] = new

    # Only the primary key is named, so that no other index is read or locked.
    query = sa.select(m.id, m.state, m.queue, m.lane).order_by(m.id)
    locked = lock_rows(conn, query, m.id, old_by_key)
    if any(row.lane for row in locked):
        notify_queues(conn, [queue])  # an ordered lane may have a new first message

    allowed = (DELAYED,) if makes_ready else _WAITING
    waiting = [row for row in locked if row.queue == queue and row.state in allowed]

    deleted: list[int] = []
    replaced: dict[int, list[Row]] = {READY: [], DELAYED: []}
    for row in waiting:
        new = new_by_key[row.id]
        if new is None:
            deleted.append(row.id)
        else:
            state = DELAYED if row.state == DELAYED and not makes_ready else READY
            replaced[state].append({"key": row.id, "queue": new["queue"], "data": new["data"]})

    delete_rows(conn, m.id, deleted)
    for state, rows in replaced.items():
        if rows:
            _replace(conn, queue, rows, state)
    return [old_by_key[row.id] for row in waiting]


def _replace(conn: sa.Connection, queue: str, rows: Sequence[Row], state: int) -> None:
    """Give locked messages of `queue`, named by ``key``, the ``queue`` and ``data`` of `rows`."""
    if moved := [row["key"] for row in rows if row["queue"] != queue]:
        conn.execute(message.update().where(m.id.in_(moved), LOCKS_LANE).values(locked_lane=None))
    update = message.update().where(m.id == sa.bindparam("key"))
    if state == READY:  # `ScanBounds` finds a row that has become ready in a queue by its `due_at`
        update = update.values(state=READY_AGAIN, due_at=NOW)
    conn.execute(update, rows)
    notify(conn, notifications_of(row | {"state": state} for row in rows))


_POSITIONS = sa.select(m.runs_for, m.queue, m.state, m.precedence, m.id).limit(DELAYED_SEARCH_MAX)
_DUE_NEXT = _POSITIONS.where(in_state(DELAYED), m.due_at > NOW).order_by(m.due_at).subquery()
_LOCKING_LANES = _POSITIONS.where(m.locked_lane.is_not(None)).order_by(m.locked_lane).subquery()
"""The messages that hold an ordered lane, which means that the lane's other messages have to wait for them."""


def _locate(conn: sa.Connection, ids: Sequence[str], candidates: Any) -> list[Any]:
    """Return where the messages of these tasks are, and those that run in their name.

    The column ``runs_for`` has no index, so the latter are looked for only among `candidates`, a subquery with a limit.
    """
    wanted = set(ids)
    # The server only tests for a beginning that all of the ids share. The exact comparison follows in Python.
    has_text = candidates.c.runs_for.contains(text_in_all(ids).decode())
    rows = conn.execute(sa.select(candidates).where(has_text)).all()
    in_their_name = [row for row in rows if not wanted.isdisjoint(decode_ancestors([row.runs_for]))]

    # The condition names no other column, so that only the index of ids is read.
    query = sa.select(m.task_id, m.queue, m.state, m.precedence, m.id)
    own = [row for some in batched(ids, BATCH_ROWS) for row in conn.execute(query.where(m.task_id.in_(some)))]
    return own + in_their_name


def _seek(conn: sa.Connection, queue: str, state: WaitingState, task_id: str) -> str | None:
    """Return the cursor before a task's row."""
    for row in conn.execute(_ROWS.where(m.task_id == task_id.replace("\0", ""))):
        if row.queue == queue and row.state in _WAITING and _view(row).state == state:
            return encode_cursor(row.state, row.precedence, row.id - 1)
    return None


def _seek_delayed(conn: sa.Connection, ids: Sequence[str]) -> list[tuple[str, str]]:
    """Return the queues and cursors before the delayed rows of these tasks.

    Each row's id is rounded down to a multiple of `SEEK_RANGE`, the number of messages that the caller scans from a
    cursor. Neighbouring rows therefore share a cursor.
    """
    starts = {
        (row.queue, row.precedence, row.id - row.id % SEEK_RANGE)
        for row in _locate(conn, ids, _DUE_NEXT)
        if row.state == DELAYED
    }
    return [(queue, encode_cursor(DELAYED, precedence, max(0, key - 1))) for queue, precedence, key in sorted(starts)]


def _sample(conn: sa.Connection, queue: str, state: WaitingState, size: int, total: int) -> list[ScannedMessage]:
    """Return messages of which each had the same chance to be chosen."""
    low, high = conn.execute(sa.select(sa.func.min(m.id), sa.func.max(m.id))).one()
    if low is None or not total:
        return []

    # If enough of the table's ids belong to the queue, ids are guessed, and the misses are dropped at the end.
    # Otherwise the queue's rows are numbered, and some of the numbers are picked.
    span = high - low + 1
    if span <= total * _PROBES_PER_ROW_MAX:
        keys = [low + index for index in spread(span, size * span // total)]
    else:
        where = in_state(DELAYED) & (m.due_at > NOW) if state == "delayed" else _IS_READY | IS_DUE
        number = sa.func.row_number().over(order_by=m.id).label("number")
        numbered = sa.select(m.id, number).where(where, m.queue == queue).subquery()
        wanted = [index + 1 for index in spread(total, size)]
        keys = list(conn.scalars(sa.select(numbered.c.id).where(numbered.c.number.in_(wanted))))

    rows = (row for some in batched(keys, BATCH_ROWS) for row in conn.execute(_ROWS.where(m.id.in_(some))))
    views = (_view(row) for row in rows if row.queue == queue and row.state in _WAITING)
    return [view for view in views if view.state == state]


_IN_QUEUE = sa.select(m.id).where(m.queue == sa.bindparam("source")).limit(1)
_FIRST_IDS = sa.select(
    _IN_QUEUE.where(IS_DUE).order_by(m.due_at).scalar_subquery(),
    *(
        _IN_QUEUE.where(in_state(state), m.precedence == level).order_by(POSITION).scalar_subquery()
        for state in (READY, IN_LANE)
        for level in range(ORDERED_PRECEDENCE + 1)
    ),
)


def read_rows(conn: sa.Connection, keys: Sequence[int]) -> list[ScannedMessage]:
    """Return the messages in those of these rows that still exist."""
    return [_view(row) for row in conn.execute(_ROWS.where(m.id.in_(keys)))] if keys else []


def _fronts(conn: sa.Connection, queue: str) -> list[ScannedMessage]:
    """Return the first message that is due, and the first ready ones of each precedence, with and without a lane."""
    keys = [key for key in conn.execute(_FIRST_IDS, {"source": queue}).one() if key is not None]
    return read_rows(conn, keys)


def _measure(conn: sa.Connection, queue: str, mark: object) -> QueueMeasure:
    """Count the waiting messages, and those that have arrived since `mark`, the largest id of an earlier measure.

    The arrivals are reported only while an earlier message is still ready. Otherwise workers may already have taken
    some of them.
    """
    # Without the id, the index alone gives a count. Only the new rows are read from the table.
    count = sa.select(sa.func.count()).where(m.queue == queue)
    is_new = m.id > mark if mark else sa.false()
    counts = [count.where(state, age) for age in (sa.true(), is_new) for state in (_IS_READY, in_state(DELAYED))]
    query = sa.select(
        *(each.select_from(message).scalar_subquery() for each in (*counts, sa.select(sa.func.max(m.id))))
    )
    row: Any = conn.execute(query).one()
    ready, delayed, new_ready, new_delayed, last_id = row
    has_earlier_ready = bool(mark) and ready > new_ready
    return QueueMeasure(ready + delayed, new_ready + new_delayed if has_earlier_ready else None, last_id)


_QUEUES_PER_STATEMENT = 100
_TASKS = sa.select(m.id, m.task)
_INTERNAL_READ_MAX = 64
"""How many messages of built-in tasks are read, because only the whole message shows which task they work for."""


def _next_in_state(query: Query, state: int) -> Query:
    """Restrict a query to the messages of a state that can be delivered, in the order of an index."""
    if state == DELAYED:
        return query.where(IS_DUE).order_by(m.due_at)
    return query.where(in_state(state)).order_by(m.precedence, POSITION)


@lru_cache(maxsize=8)
def _first_in_each_state(queue_count: int) -> sa.Select[Any]:
    queries = (sa.select(m.id).where(m.queue == sa.bindparam(f"q{at}")).limit(1) for at in range(queue_count))
    return sa.select(*(_next_in_state(query, state).scalar_subquery() for query in queries for state in _WAITING))


def _filled_states(conn: sa.Connection, queues: Sequence[str]) -> dict[str, set[int]]:
    """Return the queues that have messages to deliver, each with the states of those."""
    filled: dict[str, set[int]] = {}
    for some in batched(queues, _QUEUES_PER_STATEMENT):
        keys = conn.execute(_first_in_each_state(len(some)), {f"q{at}": queue for at, queue in enumerate(some)}).one()
        # `keys` has one value for each pair of a queue and a state: the id of the first such message, or None.
        for queue, state in compress(product(some, _WAITING), keys):
            filled.setdefault(queue, set()).add(state)
    return filled


def _next_tasks(conn: sa.Connection, queue: str, states: set[int], limit: int, in_lanes: Sequence[int]) -> set[str]:
    """Return the task names of the next messages in these states. `in_lanes` has the ids of those in lanes."""
    queries = [_next_in_state(_TASKS.where(m.queue == queue), state).limit(limit) for state in states - {IN_LANE}]
    queries += [_TASKS.where(m.id.in_(some)) for some in batched(in_lanes, BATCH_ROWS)]
    rows = [row for query in queries for row in conn.execute(query).all()]
    names = {row.task for row in rows}
    internal = [row.id for row in rows if row.task in INTERNAL_TASKS]
    for each in read_rows(conn, internal[:_INTERNAL_READ_MAX]):
        names |= task_names(each.message)
    return names
