"""Recording how far a call has got, so that equal calls wait for it, share its outcome, or run in its place.

The gate creates the record of a call that is to run (`leaders.py`). A `CallRecorder` keeps it current from then on.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from celeriac._core.execution.chords import retry_backend_call
from celeriac._core.model.calls.policy import Uniqueness
from celeriac._core.model.errors import BackendRejected
from celeriac._core.model.ids import new_id
from celeriac._core.model.message import Record
from celeriac._core.model.runs.context import Run
from celeriac._core.model.states import SUCCESS
from celeriac._core.model.stores.best_effort import best_effort_writes
from celeriac._core.model.stores.essential import essential_writes
from celeriac._features.durable.rules.lifetimes import JOURNAL_S
from celeriac._features.equal_calls import rules
from celeriac._features.equal_calls.bursts import store_successor
from celeriac._features.equal_calls.decoding import decode
from celeriac._features.equal_calls.delivery import STORE_ERRORS, ComparedDelivery
from celeriac._features.equal_calls.leaders import LeaderRecord
from celeriac._features.equal_calls.renewal import Lease, key_renewer
from celeriac._features.equal_calls.rules import BACKLOG_S, HISTORY_KEY
from celeriac._features.equal_calls.unique import DUE_KEY, last_purge

_EXPLAIN_S = 3600.0
"""For how long the successor of a revoked call can be looked up."""

_encode = msgspec.msgpack.encode


class CallRecorder:
    """Keeps the record and the mark of one delivery. Not thread-safe.

    An error of the state store is only logged, and an equal call then runs once more.
    """

    def __init__(self, delivery: ComparedDelivery, run: Run) -> None:
        self._delivery = delivery
        self._worker_run = run
        self._started_at = delivery.now

    def start(self) -> None:
        """Show that the call is running, until `stop`."""
        delivery = self._delivery
        # Another call would repeat what such a task has committed, so its redelivery gets more time.
        has_commits = delivery.policy.is_durable or delivery.policy.is_atomic
        lease_s = BACKLOG_S if has_commits else rules.LEASE_S
        with self._logging_errors():
            self._update(lease_s, phase="running", outcome=None, ended=None)
            if delivery.own_run is not None:
                key_renewer.add(self, Lease(delivery.store, delivery.run_key, _encode(delivery.own_run), lease_s))
        self._started_at = delivery.app._celeriac.times.wall()

    def stop(self) -> None:
        """Stop renewing what `start` has stored. It makes no request."""
        key_renewer.discard(self)

    def record_queued(self, queue: str, due_at: float) -> None:
        """Record that another delivery will continue the run, as for a retry."""
        delivery = self._delivery
        delay_s = JOURNAL_S if delivery.policy.is_durable else max(0.0, due_at - delivery.now)
        with self._logging_errors():
            if delivery.outlasts_period and delivery.own_run is not None:
                self._hold_key_until(due_at)
            self._update(delay_s + BACKLOG_S, phase="queued", queue=queue, purge=last_purge(delivery.store, queue)[0])

    def _hold_key_until(self, due_at: float) -> None:
        """Keep the key of a leader until its next delivery is due."""
        delivery = self._delivery
        delay_s = JOURNAL_S if delivery.policy.is_durable else due_at - delivery.app._celeriac.times.wall()
        if delay_s <= 0:
            return

        with best_effort_writes():
            if not delivery.policy.is_durable:
                delivery.store.set(DUE_KEY + delivery.call.id, repr(due_at).encode(), delay_s)
            (history_data,) = delivery.store.get_many([HISTORY_KEY + delivery.key])
            if history_data is not None:
                delivery.renew_history(history_data, delay_s)

    def record_replaced(self) -> None:
        """Record that the call ends with its replacement, which has a record of its own."""
        with self._logging_errors():
            self._update(self._delivery.keep_s, phase="replaced")

    def record_end(
        self, outcome: Record | None, cleared_links: tuple[str, ...], runtime_s: float, *, had_arrays: bool
    ) -> None:
        """Share the outcome, or free the key if the call never started. None is a success whose value cannot be stored."""
        delivery = self._delivery
        has_succeeded = outcome is None or outcome.state == SUCCESS
        # A child that writes the result itself has done so before the hooks, so the present time would be too late.
        ended = (min(self._started_at + runtime_s, delivery.app._celeriac.times.wall()), new_id())
        end = partial(
            self._update,
            delivery.keep_s,
            phase="ended",
            has_succeeded=has_succeeded,
            cleared_links=cleared_links,
            ended=ended,
        )

        with self._logging_errors():
            if delivery.own_run is None:
                if not has_succeeded:
                    delivery.mark_skipped()
                return

            try:
                end(outcome=outcome, had_arrays=had_arrays)
            except BackendRejected:
                if outcome is None or outcome.state != SUCCESS:
                    raise
                end()  # the value may be too large for this store

    def record_revoked(self) -> None:
        """Free the key. A revocation concerns only this call, so it is no outcome that equal calls could share."""
        self.withdraw()
        with self._logging_errors():
            self._delivery.mark_skipped()

    def record_superseded(self, successor_id: str) -> None:
        """Leave the work to a later call, and name that for operators."""
        self.withdraw()
        with self._logging_errors(), best_effort_writes():
            store_successor(self._delivery.store, self._delivery.call, successor_id, _EXPLAIN_S)

    def withdraw(self) -> None:
        """Leave the work to an equal call."""
        delivery = self._delivery
        with self._logging_errors(), best_effort_writes():
            if delivery.own_run is not None:
                delivery.store.delete_many([delivery.run_key])
        delivery.own_run = None

    def _update(self, ttl_s: float, **changes: Any) -> None:
        """Change the record of this call, unless it is no leader or has been forgotten."""
        delivery = self._delivery
        if delivery.own_run is None:
            return
        run = replace(delivery.own_run, **changes)
        write = partial(self._write_run, delivery.own_run, run, ttl_s)
        # An extra run does no harm to a debounced task, which therefore does not wait for the store.
        if isinstance(delivery.rule, Uniqueness):
            retry_backend_call(write, self._worker_run)
        else:
            with best_effort_writes():
                write()
        delivery.own_run = run

    def _write_run(self, old_run: LeaderRecord, run: LeaderRecord, ttl_s: float) -> None:
        delivery = self._delivery
        if (
            delivery.store.compare_and_set(delivery.run_key, _encode(old_run), _encode(run), ttl_s)
            or run.phase != "ended"
        ):
            return
        # An earlier delivery may have written meanwhile, as when a durable task is woken while it suspends.
        (data,) = delivery.store.get_many([delivery.run_key])
        stored = decode(delivery.run_key, data, LeaderRecord)
        if stored is not None and (stored.key, stored.nesting) == (run.key, run.nesting):
            delivery.store.compare_and_set(delivery.run_key, data, _encode(run), ttl_s)

    @contextmanager
    def _logging_errors(self) -> Iterator[None]:
        try:
            with essential_writes():
                yield
        except STORE_ERRORS as error:
            self._delivery.warn(error)
