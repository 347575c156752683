"""What the ``worker`` command has the node check before it starts, and the wording of the errors.

`celeriac.worker.start_check` describes how it gets there. This module is apart from the command, because a node that is
not forked has to import it.
"""

from __future__ import annotations

import logging
import traceback
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from msgspec import Struct

from celeriac._core.model.errors import BackendUnavailable, BrokerUnavailable, CeleriacError, LoginRefused
from celeriac._core.model.ports import Broker
from celeriac._core.model.ports.backlog import has_deleted_tasks
from celeriac._core.model.stores.state_keys import BUCKETS, entries_prefix, schedule_prefix
from celeriac._core.rules.wording import counted
from celeriac._core.runtime.background import run_within
from celeriac.cli.failure import EXIT_CONFIG, EXIT_SOFTWARE, EXIT_UNAVAILABLE, CommandError, to_command_error
from celeriac.worker.config import UNREACHABLE, UNREACHABLE_HINT
from celeriac.worker.start_check import CheckFailure, CheckOutcome, CheckResult, NodeStores

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

log = logging.getLogger("celeriac.worker")

_WAIT_MAX_S = 60.0
"""Long enough for any reasonable connect timeout, and for purging a few million messages."""
_SCHEDULES_WAIT_S = 5.0
"""How long the schedules are read for the banner. On a store such as S3, that takes hundreds of requests."""
_DELETIONS_WAIT_S = 5.0
"""How long the start waits for the completion of a killed deletion, which has left at most one page of tasks."""


class StoreCheck(Struct, frozen=True, kw_only=True):
    """Opens the broker and the result backend. A server that is unavailable passes, as the node waits for it."""

    purge: Sequence[str] | None
    """The queues to purge, or None."""
    can_embed: bool
    """Whether the worker can use a broker that other processes cannot reach."""
    asks_for_scheduler: bool
    wait_max_s: float = _WAIT_MAX_S

    def __call__(self, app: Celeriac, stores: NodeStores) -> CheckOutcome:
        """Make the check. After a failure a thread may be left, so the process must exit."""
        answer = run_within(self.wait_max_s, lambda: self._check(app, stores), "celeriac-check")
        if not answer.done():
            hint = "Check that the broker is running. `celeriac report` checks it again."
            return CheckFailure("The broker did not answer.", hint, EXIT_UNAVAILABLE)

        try:
            return answer.result()
        except Exception as exc:  # noqa: BLE001 - a driver may raise anything
            error = _explain(exc)
            return CheckFailure(error.message, error.hint, error.exit_code, error.details)

    def _check(self, app: Celeriac, stores: NodeStores) -> CheckResult:
        broker = stores.broker
        facts = broker.facts
        purged = None
        lacks_scheduler = False

        try:
            broker.open()
            if self.purge is not None:
                purged = _purge(app, broker, self.purge)
            if stores.backend is not None:
                stores.backend.open()
            _complete_deletions_in_time(app, broker)
            lacks_scheduler = self.asks_for_scheduler and _lacks_scheduler_in_time(app)
        except LoginRefused:
            raise
        except (BrokerUnavailable, BackendUnavailable):
            # The worker waits for unavailable servers, but a purge cannot.
            if self.purge is not None and purged is None:
                raise

        if not (facts.shared or self.can_embed):
            raise CommandError(UNREACHABLE, UNREACHABLE_HINT, EXIT_CONFIG)
        return CheckResult(facts.durability, facts.shared, purged, lacks_scheduler)


def check_urls(app: Celeriac, *, with_backend: bool) -> None:
    """Make the broker, and the result backend if asked to, without connecting. Raises CommandError."""
    try:
        app._celeriac.make_broker()
        if with_backend:
            app._celeriac.make_backend()
    except Exception as exc:
        raise _explain(exc) from exc


def _explain(error: Exception) -> CommandError:
    """Return the error to show for the one that is being handled."""
    if isinstance(error, CommandError):
        return error
    if isinstance(error, CeleriacError):
        return to_command_error(error)

    message = f"The broker or the result backend could not be opened: {type(error).__name__}: {error}"
    hint = "Check the version of the driver, and the options that it gets."
    return CommandError(message, hint, EXIT_SOFTWARE, traceback.format_exc())


def _purge(app: Celeriac, broker: Broker, queues: Sequence[str]) -> int:
    if broker.admin is None:
        raise CommandError("This broker does not support purging.", "Start the worker without --purge.")
    try:
        return sum(app._celeriac.operations.queues.purge(queue) for queue in queues)
    finally:
        app._celeriac.close_connections()  # `app.close` would also end its being the current app


def _complete_deletions_in_time(app: Celeriac, broker: Broker) -> None:
    """End the tasks that a killed deletion has left. If that takes long, it goes on in the background."""
    # The worker can run its tasks without this, so an error here must not keep it from starting.
    with suppress(CeleriacError):
        if has_deleted_tasks(broker.backlog):
            run_within(_DELETIONS_WAIT_S, lambda: _complete_deletions(app), "celeriac-check")


def _complete_deletions(app: Celeriac) -> None:
    operations = app._celeriac.operations.without_pickle  # a node runs no code of the app's tasks
    try:
        with closing(operations):
            count = operations.queues.complete_deletions()
    except Exception as error:  # noqa: BLE001 - nobody reads the outcome of this thread
        log.warning("An interrupted deletion could not be completed: %s", error)
        return

    if count:
        log.info("Completed the interrupted deletion of %s", counted(count, "task"))


def _lacks_scheduler_in_time(app: Celeriac) -> bool:
    """Like `_lacks_scheduler`, but False if that takes long. It then goes on in the background."""
    answer = run_within(_SCHEDULES_WAIT_S, lambda: _lacks_scheduler(app), "celeriac-check")
    return answer.done() and answer.result()


def _lacks_scheduler(app: Celeriac) -> bool:
    """Return whether the app has periodic tasks while no scheduler is running. False if that cannot be known."""
    # The answer only adds a line to the banner, so an error here must not keep the worker from starting.
    with suppress(CeleriacError), closing(app._celeriac.state_store):
        if not app._celeriac.load_schedule() and not _has_stored_entries(app):
            return False

        # Imported lazily: the node would keep over a megabyte for it. `app.operations` is larger still.
        from celeriac.beat.catalog import needing_scheduler

        schedules = app._celeriac.schedules  # a subclass may use the public name for something else
        return schedules.has_scheduler() is False and bool(needing_scheduler(schedules.list()))
    return False


def _has_stored_entries(app: Celeriac) -> bool:
    prefix = entries_prefix(schedule_prefix(app.conf["beat_namespace"], app.conf["task_default_queue"]))
    return any(app._celeriac.state_store.open("beat").get_many([f"{prefix}{bucket}" for bucket in range(BUCKETS)]))
