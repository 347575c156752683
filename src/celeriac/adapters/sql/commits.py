"""The notifications for messages that are sent in a caller's transaction on PostgreSQL.

The caller's transaction must not notify. PostgreSQL commits such transactions one at a time, under a lock for the whole
server, and cannot prepare them for a two-phase commit. Nor does the caller tell us when it commits. So a send notes the
id of the transaction, and a thread of the sender asks the server, on one of the broker's own connections, which of the
noted transactions have ended. The same statement *announces* those that have committed: it sends their notifications.

An announcement only shortens a wait, so nothing waits for the thread, and it gives up at the first difficulty. A
message whose sender exits, dies or freezes before the announcement is found by a consumer's probe (`wakeups.py`).

See docs/design/sql.md.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import sqlalchemy as sa

from celeriac._core.model.runs.shield import shielded
from celeriac._core.system.fork import WORKER_FORK_HOOKS, after_fork_each
from celeriac.adapters.sql.database import Database, Row
from celeriac.adapters.sql.messages import CHANNEL, notifications_of
from celeriac.adapters.sql.schema import DELAYED
from celeriac.adapters.sql.statements import IS_HEARD, fetch

log = logging.getLogger("celeriac.sql")

_PAUSE_MIN_S = 0.01
_PAUSE_MAX_S = 0.1
"""Between these limits, the pause before the next check is the age of the youngest open transaction."""
_SHARE_S = 0.04
"""The shortest time between two announcements. The commits in that time share a notification for each queue."""
_OPEN_MAX_S = 120.0
"""A transaction that is still open so long after its first send is not announced."""
_UNHEARD_S = 10.0
"""After a check has found that nobody listens, the sends of so many seconds are not noted."""
_STOP_S = 1.0

_ANNOUNCE = sa.text(
    f"""SELECT xid, is_heard, has_ended, CASE WHEN is_heard AND has_ended THEN
        CASE WHEN txid_status(xid) = 'committed' THEN CAST(pg_notify(channel, payload) AS text) END
    END AS notification
    FROM (SELECT channel, {IS_HEARD} AS is_heard FROM (SELECT text '{CHANNEL}') AS given(channel)) AS listeners,
        unnest(CAST(:xids AS bigint[]), CAST(:payloads AS text[])) AS sent(xid, payload),
        txid_visible_in_snapshot(xid, txid_current_snapshot()) AS has_ended"""  # noqa: S608 - constants
)
"""The statement of a check, which finds the transactions that have ended and announces those that have committed.

It takes pairs of a transaction id and a payload, and returns a row for each pair. ``is_heard`` says whether any session
listens, and ``has_ended`` whether the transaction has ended. The server sends equal notifications only once.
`txid_status` is called only for a transaction that has ended, because after a failover it would fail for an id that the
new primary has not reached.
"""


class _OpenTransaction:
    """What one transaction has sent. Its size depends only on the number of queues."""

    def __init__(self, first_sent_at: float) -> None:
        self.first_sent_at = first_sent_at
        self._firsts: dict[tuple[str, bool], Row] = {}
        """For each queue, the columns that `notifications_of` needs of a ready message and of the first delayed one."""

    def add(self, rows: Iterable[Row]) -> None:
        for row in rows:
            is_delayed = row["state"] == DELAYED
            first = self._firsts.get((row["queue"], is_delayed))
            if first is None or (is_delayed and row["due_at"] < first["due_at"]):
                self._firsts[row["queue"], is_delayed] = {name: row[name] for name in ("queue", "state", "due_at")}

    def payloads(self) -> set[str]:
        return {payload for _, payload in notifications_of(self._firsts.values())}


class CommitAnnouncer:
    """Announces the commits of one process's transactions. Thread-safe; its thread ends soon after the last of them."""

    def __init__(self, db: Database) -> None:
        self._db = db
        self.reset()
        _announcers.add(self)

    def reset(self) -> None:
        """Start without transactions and without a thread, as a forked child must."""
        self._lock = threading.Lock()
        """Never held while waiting, not even for the start of the thread.

        The lock may have been created before gevent's patches. A greenlet that waited for it would then block the whole
        process.
        """
        self._interrupt = threading.Event()
        self._thread: threading.Thread | None = None
        self._open: dict[int, _OpenTransaction] = {}
        """By transaction id, the transactions that have sent messages and are not known to have ended."""
        self._check_at = math.inf
        self._shares_until = -math.inf
        """The monotonic time before which no check is made, so that the commits until then share a notification."""
        self._unheard_until = -math.inf
        """The monotonic time until which sends are not noted, because nobody was listening."""

    @shielded
    def add(self, xid: int, rows: Sequence[Row]) -> None:
        """Announce the rows of new messages once the transaction with this id has committed. Never raises."""
        now = time.monotonic()
        if now < self._unheard_until:
            return

        with self._lock:
            if xid not in self._open:
                self._plan_first_check(now)
                self._open[xid] = _OpenTransaction(now)
            self._open[xid].add(rows)
            if self._thread is not None:
                return
            self._thread = thread = threading.Thread(target=self._run, name="sql-commits", daemon=True)

        try:
            thread.start()
        except RuntimeError:  # the interpreter is shutting down, or allows no further thread
            with self._lock:
                self._open.clear()
                self._thread = None

    def stop(self) -> None:
        """Forget the open transactions, and let the thread end. The next send starts a new one."""
        with self._lock:
            self._open.clear()
            self._shares_until = -math.inf
            thread = self._thread
        self._interrupt.set()
        if thread is not None and thread.is_alive():
            thread.join(_STOP_S)

    def _plan_first_check(self, now: float) -> None:
        """Plan a check for a new transaction, but not in the time in which commits wait to share a notification."""
        check_at = max(now + _PAUSE_MIN_S, self._shares_until)
        # Without open transactions, the thread sleeps at most until `_shares_until`, so it need not be interrupted.
        if not self._open:
            self._check_at = check_at
        elif check_at < self._check_at:
            self._check_at = check_at
            self._interrupt.set()

    def _run(self) -> None:
        while True:
            with self._lock:
                self._interrupt.clear()
                # The thread stays while commits share a notification, so that frequent sends do not each start one.
                wake_at = self._check_at if self._open else self._shares_until
                pause_s = wake_at - time.monotonic()
                if pause_s <= 0 and not self._open:
                    self._thread = None
                    return

            if pause_s > 0:
                self._interrupt.wait(pause_s)
            else:
                self._check()

    def _check(self) -> None:
        """Announce the transactions that have committed, forget those that need no further check, and plan the next."""
        with self._lock:
            checked = {xid: each.payloads() for xid, each in self._open.items()}

        rows = self._announce(checked)
        now = time.monotonic()
        if any(not row.is_heard for row in rows):
            self._unheard_until = now + _UNHEARD_S
        if any(row.has_ended for row in rows):
            self._shares_until = now + _SHARE_S
        awaited = {row.xid for row in rows if row.is_heard and not row.has_ended}

        with self._lock:
            # A transaction stays if it is still open and somebody listens, or if it has sent more during this check.
            for xid, each in list(self._open.items()):
                has_sent_since = each.payloads() != checked.get(xid)
                is_too_old = now - each.first_sent_at >= _OPEN_MAX_S
                if is_too_old or not (xid in awaited or has_sent_since):
                    del self._open[xid]

            youngest_s = min((now - each.first_sent_at for each in self._open.values()), default=math.inf)
            pause_s = min(max(youngest_s, _PAUSE_MIN_S), _PAUSE_MAX_S)
            self._check_at = max(now + pause_s, self._shares_until)

    def _announce(self, payloads: Mapping[int, set[str]]) -> Sequence[Any]:
        """Return the rows of `_ANNOUNCE` for these transactions, or none after an error."""
        sent = [(xid, payload) for xid, some in payloads.items() for payload in some]
        values = {"xids": [xid for xid, _ in sent], "payloads": [payload for _, payload in sent]}
        try:
            # As a read, it is repeated after a lost connection. A second notification does no harm.
            return self._db.read(fetch, _ANNOUNCE, values, timeout=self._db.fixed_timeout)
        except Exception as exc:  # noqa: BLE001 - the caller's own requests report an outage
            log.debug("cannot announce commits, so workers find their tasks by themselves: %s", exc)
            return ()


_announcers = after_fork_each(CommitAnnouncer.reset)


def _stop_announcers() -> None:
    """End the threads before a worker forks its children.

    Tasks that were sent while the app was imported may have started a thread, and a worker would then not fork.
    """
    for announcer in list(_announcers):
        announcer.stop()


# This hook has to run before the one in `pool.py`, which stops the watchdog threads. A later check would start a
# watchdog again.
WORKER_FORK_HOOKS.insert(0, _stop_announcers)
