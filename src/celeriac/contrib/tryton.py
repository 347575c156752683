"""The integration with Tryton: each task runs in a transaction with the database, user and context of its sender."""

# pyright: reportMissingImports=false

from __future__ import annotations

import json
import logging
import threading
import time
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from trytond import config
from trytond.transaction import Transaction, TransactionError

from celeriac._client.integration import Integration
from celeriac._core.model.errors import ImproperlyConfigured, Replaced
from celeriac._core.model.runs.context import Context
from celeriac._core.runtime.signals import before_task_publish
from celeriac._state import get_current_worker_task
from celeriac.app.base import Celeriac

# Tryton's other modules are imported inside functions, because they read its configuration file on import.

__all__ = ["init_app"]

log = logging.getLogger("celeriac.contrib.tryton")

HEADER = "tryton"
"""The message header with the sender's ``[database, user, context]``, in Tryton's JSON."""

_RETRY_DELAY_S = 0.02

_deferred_header: ContextVar[str | None] = ContextVar("celeriac_tryton_header", default=None)
"""During a send after a commit, the header from the time of the call. The transaction's context has changed since."""


def init_app(app: Celeriac, database: str | None = None, config_file: str | None = None) -> None:
    """Run the tasks of `app` in Tryton transactions, and tie `Task.delay_on_commit` to Tryton's transaction.

    Args:
        app: The Celeriac app.
        database: The database of tasks that are sent outside a transaction, such as periodic tasks. They run as the
            root user. Defaults to the setting ``TRYTON_DATABASE``.
        config_file: Tryton's configuration file. Defaults to the setting ``TRYTON_CONFIG``. It is not needed in the
            Tryton server, or if the variable ``TRYTOND_CONFIG`` is set.
    """
    if config_file := config_file or app.conf.get("TRYTON_CONFIG"):
        config.update_etc(config_file)
    app.integration = TrytonIntegration(app, database)
    before_task_publish.connect(_add_header)


class TrytonIntegration(Integration):
    """Runs each task in a transaction, which is repeated after a conflict as in Tryton's own server."""

    def __init__(self, app: Celeriac, database: str | None) -> None:
        self.app = app
        self.database = database
        self._pool_lock = threading.Lock()

    def run(self, request: Context, body: Callable[[], Any]) -> Any:
        """Call `body` in a new transaction. An eager run or a plain call uses the caller's, if there is one.

        The transaction is rolled back, and `body` is called again, after two kinds of error:

        - `TransactionError`: the body needs a lock. `fix` adds it to `locks`, with which the next attempt starts.
        - `DatabaseOperationalError`: a conflict with another transaction. It is retried after a growing pause, as often
          as Tryton's setting ``retry`` allows.
        """
        from trytond import backend
        from trytond.worker import run_task

        if (request.is_eager or request.called_directly) and Transaction().database is not None:
            return body()

        database, user, context = self._sender_of(request)
        pool = self._load_pool(database)

        locks: dict[str, Any] = {}
        conflicts = 0
        value = None
        replaced = None
        queued = Transaction().tasks  # one list per thread

        while True:
            queued.clear()  # left by an attempt that was rolled back
            try:
                with Transaction(new=True).start(database, user, context=context, **locks):
                    try:
                        value = body()
                        replaced = None
                    except Replaced as error:  # counts as success
                        replaced = error
                break
            except TransactionError as error:
                error.fix(locks)  # Tryton takes locks only at the start of a transaction
            except backend.DatabaseOperationalError:
                conflicts += 1
                if conflicts > config.getint("database", "retry"):
                    raise
                time.sleep(_RETRY_DELAY_S * conflicts)

        # Without a worker for Tryton's own queue, the process that fills that queue must run its entries.
        while queued:
            run_task(pool, queued.pop())

        if replaced is not None:
            raise replaced
        return value

    def on_commit(self, send: Callable[[], object]) -> None:
        """Call `send` after the current transaction has committed, or now if there is none."""
        transaction = Transaction()
        if transaction.database is None:
            send()
        else:
            transaction.join(_DeferredSends()).sends.append((_header_of(transaction), send))

    def current_transaction(self) -> object:
        """Return the current transaction if it has been started, or None."""
        transaction = Transaction()
        return None if transaction.database is None else transaction

    def _sender_of(self, request: Context) -> tuple[str, int, dict[str, Any]]:
        """Return the database, user and context to run a task with. Without `HEADER`, the user is 0, which is root."""
        from trytond.protocols.jsonrpc import JSONDecoder

        if request.args and isinstance(request.args[0], Context):  # an error callback, with the failed task's request
            request = request.args[0]

        if header := (request.headers or {}).get(HEADER):
            database, user, context = json.loads(header, object_hook=JSONDecoder())
            return database, user, context

        database = self.database or self.app.conf.get("TRYTON_DATABASE")
        if not database:
            raise ImproperlyConfigured(
                "a task that is sent outside a Tryton transaction needs a default: init_app(app, database=...)"
            )
        return database, 0, {}

    def _load_pool(self, database: str) -> Any:
        from trytond.pool import Pool

        with self._pool_lock:
            is_loaded = database in Pool.database_list()
            pool = Pool(database)
            if not is_loaded:
                with Transaction(new=True).start(database, 0, readonly=True):
                    pool.init()
        return pool


class _DeferredSends:
    """A data manager of a Tryton transaction that sends tasks after the commit. `join` keeps one per transaction.

    All instances are equal. `join` therefore returns the one that has already joined the transaction, if there is one.
    """

    def __init__(self) -> None:
        self.sends: list[tuple[str, Callable[[], object]]] = []
        """For each task, the value of `HEADER` at the time of the call, and the function that sends the task."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _DeferredSends)

    def __hash__(self) -> int:
        return hash(_DeferredSends)

    def _ignore(self, transaction: Any) -> None:
        pass

    tpc_begin = commit = tpc_vote = _ignore

    def tpc_abort(self, transaction: Any) -> None:
        self.sends = []

    def tpc_finish(self, transaction: Any) -> None:
        sends = self.sends
        self.sends = []  # a transaction may commit several times
        for header, send in sends:
            token = _deferred_header.set(header)
            try:
                send()
            except Exception:  # raising would skip the other tasks and the other data managers
                log.exception("A task could not be sent after the commit")
            finally:
                _deferred_header.reset(token)


def _header_of(transaction: Any) -> str:
    """Return the database, the user and the context as JSON, such as ``["shop", 1, {"language": "en"}]``."""
    from trytond.protocols.jsonrpc import JSONEncoder

    # This must not raise: the error of a signal receiver is only logged, and a task without the header runs as root.
    context = {}
    for key, value in transaction.context.items():
        try:
            json.dumps({key: value}, cls=JSONEncoder)
        except (TypeError, ValueError) as error:
            log.warning("The key %r of the Tryton context is not sent with the task: %s", key, error)
        else:
            context[key] = value

    context.pop("_request", None)
    return json.dumps([transaction.database.name, transaction.user, context], cls=JSONEncoder)


def _add_header(headers: dict[str, Any], **_: Any) -> None:
    """Give a message the header with its sender's database, user and context.

    The first of these is used: the header that the message has already, the one saved for a send after a commit, one
    made from the current transaction, and the one of the running task. The last case is the next step of a workflow,
    which is sent after the task's transaction has ended.
    """
    header = headers.get(HEADER) or _deferred_header.get()
    if header is None and Transaction().database is not None:
        header = _header_of(Transaction())
    if header is None and (task := get_current_worker_task()) is not None:
        header = (task.request.headers or {}).get(HEADER)
    if header is not None:
        headers[HEADER] = header
