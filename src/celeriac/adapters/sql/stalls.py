"""The rules that keep the sessions of abandoned calls from piling up on a server.

A call that times out closes its connection (`deadlines.py`). The server does not notice that while the session waits
for something, so the session stays, and the next call would add another. In the end the application itself could not
connect. There are two such waits:

- A commit waits for a synchronous replica that is away. Cancelling it would show other sessions a transaction that no
  replica has, so it is left waiting. Instead, **a connection writes only after the commits that were stalled before
  it have ended**. Until then its session is idle, and ends with the connection. Only the connections that were in use
  when the stall began can therefore be left behind. The server is asked, and not a record of this process, so the rule
  also holds behind a pooler and for processes that start during the stall.
- A statement waits for a lock. After a timeout, the server is therefore told to give up when the client does.
"""

from __future__ import annotations

import logging
import math
import time

import sqlalchemy as sa
from sqlalchemy import exc as sa_exc

from celeriac._core.runtime.backoff import Backoff
from celeriac.adapters.sql.dialects import MYSQL, POSTGRESQL, is_lost_connection

log = logging.getLogger("celeriac.sql")

_STALLED_S = 0.5
"""A commit that has waited for less than this holds up no new connection."""
_POLL_FIRST_S = 0.02
_POLL_MAX_S = 0.5

_LONGEST_COMMIT_ON_POSTGRESQL = (
    "SELECT max(date_part('epoch', statement_timestamp() - activity.query_start)) "
    # A role that the session has assumed would not see the sessions of its own user. It is back after this statement.
    "FROM set_config('role', 'none', true) AS login, "
    "pg_stat_get_activity(CASE WHEN login IS NULL THEN 0 END) AS activity "
    "WHERE activity.wait_event = 'SyncRep' AND current_setting('synchronous_commit') NOT IN ('off', 'local')"
)
_COMMIT_STATES_ON_MYSQL = ("semi-sync ack", "commit")
"""Parts of the states of a session that waits for a replica, or behind another commit that does."""


class CommitsStalled(TimeoutError):
    """The commits of other sessions have not ended in time, so nothing was written. The argument is that time."""


def may_write(conn: sa.Connection) -> bool:
    """Return whether a connection has passed `await_stalled_commits`."""
    return "may_write" in conn.info


def await_stalled_commits(conn: sa.Connection, family: str, timeout_s: float) -> None:
    """Before the first write of a connection, wait for the commits that are stalled now. Raises CommitsStalled."""
    if may_write(conn):
        return

    began_at = time.monotonic()
    backoff = Backoff(_POLL_FIRST_S, _POLL_MAX_S)
    # Later commits do not count, or a replica that is merely slow would keep this connection waiting for ever.
    while _longest_commit_s(conn, family) > _STALLED_S + time.monotonic() - began_at:
        left_s = began_at + timeout_s - time.monotonic()
        if left_s <= 0:
            raise CommitsStalled(timeout_s)
        time.sleep(min(backoff.next_delay(), left_s))

    conn.info["may_write"] = True


def _longest_commit_s(conn: sa.Connection, family: str) -> float:
    """Return the age of the oldest statement that waits for a replica, or 0. A user sees at least its own sessions."""
    try:
        if family == POSTGRESQL:
            return float(conn.exec_driver_sql(_LONGEST_COMMIT_ON_POSTGRESQL).scalar() or 0.0)
        if family == MYSQL:
            sessions = conn.exec_driver_sql("SHOW PROCESSLIST").mappings()
            # The server counts whole seconds, so a statement may be up to one older.
            return max((session["Time"] + 1.0 for session in sessions if _is_stalled_on_mysql(session)), default=0.0)
    except sa_exc.DBAPIError as exc:
        if is_lost_connection(family, exc):
            raise
        log.debug("cannot look for stalled commits, because the server hides its sessions: %s", exc)
    return 0.0


def _is_stalled_on_mysql(session: sa.RowMapping) -> bool:
    is_of_client = session["Command"] == "Query" and session["User"] != "system user"
    state = (session["State"] or "").lower()
    return is_of_client and bool(session["Time"]) and any(part in state for part in _COMMIT_STATES_ON_MYSQL)


def limit_mysql_lock_waits(conn: sa.Connection, timeout_s: float | None) -> None:
    """Have MySQL give up waiting for a row after `timeout_s`, or after its default time if that is None."""
    seconds = "DEFAULT" if timeout_s is None else math.ceil(timeout_s)
    if conn.info.get("lock_timeout", "DEFAULT") != seconds:
        conn.exec_driver_sql(f"SET SESSION innodb_lock_wait_timeout = {seconds}")
        conn.info["lock_timeout"] = seconds
