"""The broker in a SQL database: ``postgresql://``, ``mysql://``, ``mariadb://``, ``sqla+URL``, ``sqlalchemy+URL``."""

from __future__ import annotations

import itertools
import math
import threading
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any

import sqlalchemy as sa

from celeriac.adapters.base.errors import STORE_ERRORS, StoreMisconfigured, StoreRejected, StoreUnavailable
from celeriac.adapters.base.lanes import is_retry_in_lane
from celeriac.adapters.base.options import (
    DEFAULT_DEAD_EXPIRES_S,
    DEFAULT_LEASE_S,
    parse_seconds_option,
    reject_misspelled_options,
)
from celeriac.adapters.base.outages import OutageWatch
from celeriac.adapters.base.priorities import rotated
from celeriac.adapters.sql import admin, bus, lane_views, leases, schema
from celeriac.adapters.sql.atomic import AlchemyTransaction, end_sessions
from celeriac.adapters.sql.backend import backend_database
from celeriac.adapters.sql.backlog import SqlBacklog
from celeriac.adapters.sql.database import BATCH_ROWS, ENGINE_OPTIONS, Database, Row
from celeriac.adapters.sql.deadlines import BULK, Timeout
from celeriac.adapters.sql.dialects import MYSQL, ORACLE, POSTGRESQL, STALL_S
from celeriac.adapters.sql.failures import SqlFailures
from celeriac.adapters.sql.listener import Listener
from celeriac.adapters.sql.messages import (
    CHANNEL,
    NEW_DELAY,
    Messages,
    as_retries,
    bury_acknowledged,
    next_due_at,
    next_due_s,
    notify_queues,
    promote,
    queue_payload,
    rows_of,
)
from celeriac.adapters.sql.results import Results
from celeriac.adapters.sql.single_ack import SingleAck, is_single_ack
from celeriac.adapters.sql.transactions import CallerTransactions
from celeriac.adapters.sql.wakeups import SqlWakeups, TransactionNotice
from celeriac.model.facts import BrokerFacts
from celeriac.model.ids import random_id
from celeriac.model.message import (
    Ack,
    Claim,
    DeadLetter,
    Delivery,
    Depth,
    Message,
    MessageState,
    PeekedMessage,
    Receipt,
    Release,
    Settlement,
    SettleResult,
)
from celeriac.model.ports import FailureStore, Subscription, TaskTransaction
from celeriac.model.ports._facade import _FacadeBroker
from celeriac.model.ports.lanes import Lane
from celeriac.system.fork import after_fork_each

_DAY_S = 86400.0
_CLEAN_EACH_S = 60.0
_DUE_CHECK_S = 0.5
"""The longest time between two lookups of the next delayed message, unless the consumer is quiet."""
_LOCKED_RETRY_S = 0.01
_RENEWAL_TIMEOUT_MIN_S = 2.0
_SLOWEST_ROWS_PER_S = 2000
_OPTIONS = ("schema", "create_tables", "engine_options", "credential_provider", "listen_url", "polling_interval")


class _StaleReceiptError(Exception):
    """Rolls back a batch of acknowledgements, which is then settled one by one."""


class SqlBroker(_FacadeBroker):
    """The SQL broker. Implements `Broker`, `BrokerAdmin`, `Bus`, `SupportsWakeup`, `SupportsSweep`, `SupportsRunTracking`, `SupportsLanes`, `SupportsTransactions` and `SupportsAtomicTasks`.

    Args:
        url: A SQLAlchemy URL, optionally after ``sqla+`` or ``sqlalchemy+``.
        options: ``lease_s``, ``dead_expires_s``, ``create_tables``, and the options of `Database` and `Listener`.
            ``result_backend`` is the ``url`` and ``options`` of the app's SQL result backend, or None if it has none;
            by default they are those of the broker.
    """

    handles_tls_options = True
    """Tells a worker not to warn if `listen` returns None, because most databases have no notifications."""

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        reject_misspelled_options(options, _OPTIONS + ENGINE_OPTIONS, "SQL")
        self.database = db = Database(url, options)
        if db.family == ORACLE:
            raise StoreMisconfigured("broker_url: Oracle can store results only; use PostgreSQL, MySQL or MariaDB")
        self._results: Results | None = None
        if backend := options.get("result_backend", {"url": url, "options": options}):
            theirs, their_options = backend_database(backend["url"], backend["options"])
            self._results = Results(db, their_options) if theirs.store_id == db.store_id else None
        self._may_create = options.get("create_tables", True)
        components = (schema.BROKER, schema.RESULTS, schema.HISTORY)
        unversioned = self._results and self._results.tables
        self.sql_tables = schema.Tables(db, self._may_create, components, unversioned or ())
        self._lease_s = parse_seconds_option(options, ("lease_s",), DEFAULT_LEASE_S)
        # A silent connection must leave the thread that renews the lease enough time to try another.
        renewal_s = min(db.fixed_timeout.first_s, max(self._lease_s / 3, _RENEWAL_TIMEOUT_MIN_S))
        self._lease_timeout = Timeout(renewal_s, STALL_S)
        self._outages = OutageWatch(self._lease_s, renewal_s)
        self._dead_expires_s = options.get("dead_expires_s", DEFAULT_DEAD_EXPIRES_S)
        self._messages = Messages(db)
        self._bounds, self._lanes = self._messages.bounds, self._messages.lanes
        self._listener = Listener(db, lambda: CHANNEL, options)
        self._callers, self._notice = CallerTransactions(db), TransactionNotice(db)
        self._for_tasks = Database(url, {**options, "for_tasks": True})
        self._write_once = db.execute if db.family == POSTGRESQL else db.write
        """Runs a body that is a single statement on PostgreSQL."""
        self._single_ack: SingleAck | None = None
        self._due_at: dict[tuple[str, ...], float | None] | None = None
        """The answers of `next_due_at` since the last lookup of delayed messages, or None if it found none."""
        self._turn = itertools.count()
        self._check_due_at = self._checked_due_at = self._clean_at = self._poll_at = -math.inf
        self.become_new_owner()
        _brokers.add(self)
        self._facts = BrokerFacts(
            name=db.family,
            run_tracking="reported",
            may_poll=True,
            lease="timed",
            durability="power" if db.is_shared else "none",
            shared=db.is_shared,
            ordered=True,
            priorities=10,
            delays=True,
            batch_is_atomic=True,
            atomic_commit=True,
            claims_in_settle=True,
            counts_crashes=True,
            cancels=True,
            lanes="ordered",
            store_id=db.store_id,
        )

    def become_new_owner(self) -> None:
        """Take a new identity that holds no claims."""
        self._owner = random_id()
        self._held: set[Receipt] = set()
        self._ordered: dict[Receipt, Message] = {}
        """The claimed messages of ordered lanes."""
        self._wakeups = SqlWakeups(self.database, self._listener, self._on_delay, self._lease_s, self._lease_timeout)

    @property
    def facts(self) -> BrokerFacts:
        """The capabilities of this broker."""
        return self._facts

    @property
    def failures(self) -> FailureStore:
        """The failures and dead letters."""
        return SqlFailures(self.database)

    def migrate_schema(self, *, may_upgrade: bool, is_dry_run: bool) -> Sequence[str]:
        """Create or upgrade the tables, and return the statements."""
        return self.sql_tables.migrate(may_upgrade=may_upgrade, is_dry_run=is_dry_run)

    def open(self) -> None:
        """Connect, and create or upgrade the tables. Idempotent."""
        with self._outages.request(may_be_slow=True):
            self.database.open(self._prepare)

    def _prepare(self) -> None:
        self.sql_tables.require(schema.BROKER)
        if self._results is not None:
            self._results.prepare()
        if self.database.family == POSTGRESQL:
            self._single_ack = SingleAck(self._messages, self._results)

    def close(self) -> None:
        """Close all connections. Claims remain until their lease expires. Idempotent."""
        self.listen(())
        self.database.close()
        self._for_tasks.close()
        self._listener.close()
        self._wakeups.close()

    def publish(self, messages: Sequence[Message]) -> None:
        """Store all of `messages` in one transaction, or none. After an error with `maybe_sent`, either may be true."""
        if messages:
            timeout = Timeout(self.database.fixed_timeout.first_s + len(messages) // _SLOWEST_ROWS_PER_S)
            self.sql_tables.require(schema.BROKER, timeout)
            try:
                self._write_once(self._messages.insert, rows_of(messages), timeout=timeout)
            except StoreUnavailable as exc:
                exc.maybe_sent = exc.maybe_done
                raise
            if any(each.eta_at is not None for each in messages):
                self._check_due_at = -math.inf

    def publish_in(self, transaction: Any, messages: Sequence[Message]) -> None:
        """Store `messages` in the caller's transaction: a SQLAlchemy session or connection, or a DB-API connection."""
        self._callers.publish(transaction, rows_of(messages))
        self._notice.renew_if_due()

    def task_transaction(self, outer: TaskTransaction | None = None) -> TaskTransaction:
        """Return the transaction of an atomic task, which has a connection of its own."""
        return AlchemyTransaction(
            self.database, self._callers, self._for_tasks, None if outer is None else outer.connection
        )

    def take(self, queues: Sequence[str], limit: int, wait_s: float) -> Sequence[Delivery]:
        """Claim up to `limit` messages. Return as soon as there is one, or nothing after about `wait_s`."""
        claim = Claim(tuple(queues), limit)
        if wait_s <= 0:
            deliveries = self._take_once(claim)
            self._end_claim(deliveries, claim)
            return deliveries
        deadline, notified = time.monotonic() + wait_s, threading.Event()
        payloads = {None, NEW_DELAY, *map(queue_payload, queues)}

        def on_notification(payload: str | None) -> None:
            if payload == NEW_DELAY:
                self._on_delay()
            if payload in payloads:
                notified.set()

        self._listener.add(on_notification)
        try:
            while not (deliveries := self._take_once(claim)) and (now := time.monotonic()) < deadline:
                notified.wait(min(deadline - now, self._check_due_at - now, _DUE_CHECK_S, self._listener.interval_s))
                notified.clear()
            return deliveries
        finally:
            self._listener.remove(on_notification)

    def _on_delay(self) -> None:
        self._check_due_at = -math.inf

    def _take_once(self, claim: Claim) -> Sequence[Delivery]:
        self._promote_if_due()
        claim = self._rotated(claim)
        if claim.limit <= 0:
            return ()
        if len(claim.queues) != 1 or not self._messages.claims_in_one_statement:
            claim = Claim(self.database.read(self._messages.ready_queues, claim.queues), claim.limit)
        if not claim.queues:
            return ()
        deliveries = None
        if len(claim.queues) == 1 and self._messages.claims_in_one_statement and self._has_no_lanes(claim):
            values = {
                "source": claim.queues[0],
                "limit": claim.limit,
                "owner_id": self._owner,
                "lease_s": self._lease_s,
            }
            deliveries = self.database.execute(self._messages.claim_plain, values)
        if deliveries is None:
            deliveries = self.database.write(self._messages.claim, self._owner, self._lease_s, claim)
        self._hold(deliveries)
        return deliveries

    def _end_claim(self, deliveries: Sequence[Delivery], claim: Claim) -> None:
        has_lanes, skips_lanes = not self._has_no_lanes(claim), bool(self._lanes.skipped)
        self._wakeups.end_claim(len(deliveries), claim.limit, has_lanes=has_lanes, skips_lanes=skips_lanes)

    def _has_no_lanes(self, claim: Claim | None) -> bool:
        return claim is None or self._lanes.queues.isdisjoint(claim.queues)

    def _hold(self, deliveries: Sequence[Delivery]) -> None:
        self._bounds.claims += len(deliveries)
        for each in deliveries:
            self._held.add(each.receipt)
            if each.message.ordered:
                self._ordered[each.receipt] = each.message

    def _forget(self, receipts: Sequence[Any]) -> None:
        self._held.difference_update(receipts)
        for receipt in receipts if self._ordered else ():
            self._ordered.pop(receipt, None)

    def _rotated(self, claim: Claim) -> Claim:
        """Return a claim in the order in which it is about to be made."""
        self._wakeups.woken.difference_update(claim.queues)
        return Claim(rotated(claim.queues, next(self._turn)), claim.limit)

    def _promote_if_due(self) -> None:
        """Make the delayed messages of all queues ready if they are due. Most calls do nothing."""
        now, is_quiet = time.monotonic(), self._wakeups.is_quiet
        self._bounds.refresh_if_due(is_idle=is_quiet)
        if now < self._check_due_at and (is_quiet or now < self._checked_due_at + _DUE_CHECK_S):
            return
        self._check_due_at, self._checked_due_at = math.inf, now
        due_s = self.database.read(next_due_s, self._bounds.due_from)
        self._due_at = None if due_s is None else {}
        if due_s is not None and due_s <= 0:
            due_s = 0.0 if self.database.write(promote, self._bounds.due_from) else _LOCKED_RETRY_S
            self._poll_at = -math.inf
        if due_s is not None:
            self._check_due_at = min(self._check_due_at, time.monotonic() + due_s)

    def settle(self, settlements: Sequence[Settlement], then_take: Claim | None = None) -> SettleResult:
        """Apply verdicts, write records, publish follow-ups and make the next claim, in one transaction."""
        if self._results is None and any(each.records for each in settlements):
            raise StoreRejected("the result backend is not in the broker's database, so results cannot be committed")
        follow_ups = [rows_of(each.follow_ups) if each.follow_ups else [] for each in settlements]
        claim = self._rotated(then_take) if then_take is not None and then_take.limit > 0 else None
        if claim is not None:
            self._promote_if_due()
        only_acks = all(type(each.verdict) is Ack for each in settlements)
        ends_turns = bool(self._ordered) and any(each.receipt in self._ordered for each in settlements)
        # On MySQL, transactions that both free and take ordered lanes often deadlock on the index of the holders.
        claims_later = ends_turns and self.database.family == MYSQL
        now = None if claims_later else claim
        try:
            if self._single_ack and not ends_turns and self._has_no_lanes(claim) and is_single_ack(settlements, claim):
                settled = self._settle_one(self._single_ack, settlements[0], claim)
                claims_later = not settled.deliveries and not self._has_no_lanes(claim)
            else:
                settled = self.database.write(self._settle, settlements, follow_ups, now, only_acks)
        except _StaleReceiptError:
            settled = self.database.write(self._settle, settlements, follow_ups, now, False)
        except StoreRejected as exc:
            if self._results is not None and len(settlements) == 1 and claim is None:
                self._results.record_rejection(settlements[0].records, exc)
            raise
        self._forget([each.receipt for each in settlements])
        self._hold(settled.deliveries)
        if claims_later and then_take is not None:
            with suppress(*STORE_ERRORS):  # the settlement is committed, and the next claim reports the error
                settled = SettleResult(settled.stale, tuple(self._take_once(then_take)))
        if claim is not None:
            self._end_claim(settled.deliveries, claim)
        if any(row["due_at"] for rows in follow_ups for row in rows) or (
            not only_acks and any(isinstance(each.verdict, Release) and each.verdict.after_s for each in settlements)
        ):
            self._check_due_at = -math.inf
        if self._results is not None:
            self._results.clean_if_due()  # sweeps alone would not keep up with a busy worker
        return settled

    def _settle_one(self, statement: SingleAck, settlement: Settlement, claim: Claim | None) -> SettleResult:
        arguments = (self._owner, self._lease_s, settlement)
        try:
            return self.database.execute(statement, *arguments, claim)
        except StoreUnavailable as exc:
            # The connection was lost, perhaps before the statement. If the receipt is still held, it had no effect.
            if exc.maybe_done:
                with suppress(StoreUnavailable):
                    if not (settled := self.database.execute(statement, *arguments, None)).stale:
                        return settled
            raise

    def _settle(
        self,
        conn: sa.Connection,
        settlements: Sequence[Settlement],
        follow_ups: Sequence[list[Row]],
        claim: Claim | None,
        only_acks: bool,
    ) -> SettleResult:
        verdicts = [(each.receipt, each.verdict) for each in settlements if each.receipt is not None]
        if not only_acks:
            were_held = self._messages.apply(conn, self._owner, verdicts)
            bury_acknowledged(conn, [each.verdict for each in settlements if each.receipt is None])
        elif self._messages.acknowledge(conn, self._owner, [receipt for receipt, _ in verdicts]):
            were_held = [True] * len(verdicts)
        else:
            raise _StaleReceiptError
        in_turn = iter(were_held)
        effective = [index for index, each in enumerate(settlements) if each.receipt is None or next(in_turn)]
        if self._results is not None:
            self._results.write(conn, [record for index in effective for record in settlements[index].records])
        rows, freed = [row for index in effective for row in follow_ups[index]], set[tuple[str, str]]()
        if self._ordered:
            rows, freed = self._end_turns(conn, [(settlements[index], follow_ups[index]) for index in effective])
            self._lanes.note_freed(freed)
        if rows:
            self._messages.insert(conn, rows)
        if claim is not None and len(claim.queues) > 1:
            claim = Claim(self._messages.ready_queues(conn, claim.queues), claim.limit)
        deliveries = () if claim is None else self._messages.claim(conn, self._owner, self._lease_s, claim)
        if freed:
            freed -= {(each.message.queue, each.message.lane) for each in deliveries}
            notify_queues(conn, (queue for queue, _ in freed))
        stale = [receipt for (receipt, _), was_held in zip(verdicts, were_held, strict=True) if not was_held]
        return SettleResult(tuple(stale), tuple(deliveries))

    def _end_turns(
        self, conn: sa.Connection, applied: Sequence[tuple[Settlement, list[Row]]]
    ) -> tuple[list[Row], set[tuple[str, str]]]:
        """Return the rows of the follow-ups with each retry in its place, and the queues and lanes that may be free."""
        rows, retries, freed = list[Row](), list[Row](), set[tuple[str, str]]()
        for settlement, its_rows in applied:
            ended = settlement.receipt and self._ordered.get(settlement.receipt)
            if ended:
                freed.add((ended.queue, ended.lane))
            for follow_up, row in zip(settlement.follow_ups, its_rows, strict=True):
                is_retry = ended and type(settlement.verdict) is Ack and is_retry_in_lane(ended, follow_up)
                (retries if is_retry else rows).append(row)
        return as_retries(retries) + rows, freed

    def extend(self, receipts: Sequence[Receipt], lease_s: float) -> Sequence[Receipt]:
        """Renew the lease on all of this broker's claims and return the receipts that it no longer holds."""
        self.database.pool.limit_to_worker()
        if not receipts and not self._held and self._wakeups.is_quiet:
            return ()  # a new claim is valid for one lease period by itself
        arguments = (self._owner, lease_s, self._held, self._bounds.is_claimed(each.key for each in receipts))
        with self._outages.request():
            held = self.database.write(leases.renew, *arguments, timeout=self._lease_timeout)
        lost = [receipt for receipt in receipts if receipt not in held]
        self._forget(lost)
        return lost

    def report_running(self, keys: Sequence[int]) -> None:
        """Record which messages are running, so that only those count a crash if this process dies."""
        with self._outages.request():
            self.database.write(leases.report_running, self._owner, keys, timeout=self._lease_timeout)

    def sweep(self) -> int:
        """Requeue the claims of dead owners and delete expired rows. Return the number of messages requeued."""
        db, now, timeout, is_quiet = self.database, time.monotonic(), self._lease_timeout, self._wakeups.is_quiet
        with self._outages.request():
            if not is_quiet:
                self.sql_tables.require(schema.BROKER, timeout)
            self._bounds.refresh_if_due(timeout, is_idle=is_quiet)
            is_claimed = self._bounds.is_claimed()
            has_lost, has_ended = (
                (False, False) if is_quiet else db.read(leases.needs_sweep, is_claimed, timeout=timeout)
            )
        may_recover = has_lost and self._outages.leases_may_end()
        count, sessions = db.write(leases.recover, db, is_claimed, timeout=timeout) if may_recover else (0, {})
        end_sessions(db, sessions)
        if has_ended:
            db.write(leases.expire_cancellations, timeout=timeout)
        if now >= self._clean_at:
            is_done = db.write(leases.delete_expired, self._dead_expires_s, timeout=timeout) < BATCH_ROWS
            self._clean_at = now + _CLEAN_EACH_S if is_done else now
        if self._results is not None:
            self._results.clean_if_due()
        return count

    # ---------------------------------------------------------------- SupportsWakeup

    def listen(self, queues: Sequence[str]) -> int | None:
        """Return a descriptor that is readable after a publish to `queues`, or None if there are no notifications."""
        return self._wakeups.listen(queues)

    def drain_wakeups(self) -> bool:
        """Drain the descriptor and return whether a notification was pending."""
        return self._wakeups.drain()

    def woken_queues(self) -> Collection[str]:
        """Return the queues that have had a notification since they were last named in a claim."""
        return self._wakeups.woken.copy()

    def has_changed(self) -> bool:
        """Return True once per polling interval or, while notifications suffice, if a probe finds a ready message."""
        is_ready = False
        if self._wakeups.is_probe_due and not self._bounds.is_surveying:
            with self._outages.request():
                is_ready = self._wakeups.probe()
        now = time.monotonic()
        is_due = self._poll_at == -math.inf if self._wakeups.is_quiet else now >= self._poll_at
        if is_ready or is_due:
            self._poll_at = now + self._listener.interval_s
        return is_ready or is_due

    def idle_s(self) -> float:
        """Return for how many seconds nothing needs attention without a notification."""
        return self._wakeups.idle_s

    def may_have_parked(self) -> bool:
        """Return False if a recent probe saw no parked messages."""
        return self._wakeups.saw_parked or not self._wakeups.is_quiet

    def next_due_at(self, queues: Sequence[str]) -> float | None:
        """Return when the next delayed message of `queues` is due. Most calls answer from memory."""
        self._promote_if_due()
        known, key = self._due_at, tuple(queues)
        if known is None:
            return None
        if key not in known:
            known[key] = self.database.read(next_due_at, key, self._bounds.due_from)
        return known[key]

    def wake_listener(self, queue: str) -> None:
        """Wake this broker's own listener. The others have received the same notification, or that it has left."""
        self._wakeups.wake(queue)

    # ---------------------------------------------------------------- SupportsLanes

    def skip_lanes(self, names: frozenset[str]) -> None:
        """Leave these lanes out of later claims."""
        previous, self._lanes.skipped = self._lanes.skipped, names
        if not previous <= names:
            self._poll_at = -math.inf

    def largest_lanes(self, queue: str, limit: int) -> Sequence[Lane]:
        """Return up to `limit` lanes, the longest first."""
        return self.database.read(lane_views.largest_lanes, queue, limit, timeout=BULK)

    def lane(self, queue: str, name: str) -> Lane | None:
        """Return one lane, or None if it is empty."""
        return self.database.read(lane_views.lane, queue, name, timeout=BULK)

    # ---------------------------------------------------------------- BrokerAdmin

    @property
    def backlog(self) -> SqlBacklog:
        """The waiting messages of all queues."""
        return SqlBacklog(self.database)

    def depth(self, queues: Sequence[str] = ()) -> Sequence[Depth]:
        """Return the message counts per queue, sorted by name."""
        return self.database.read(admin.depth, queues, timeout=BULK)

    def peek(self, queue: str, limit: int, state: MessageState | None = None) -> Sequence[PeekedMessage]:
        """Return the next messages in delivery order, optionally only those in `state`."""
        return self.database.read(admin.peek, queue, limit, state, timeout=BULK)

    def purge(self, queue: str) -> int:
        """Delete the ready and delayed messages of a queue and return their number."""
        return self.database.write(admin.purge, queue, timeout=BULK)

    def dead(self, queue: str | None, limit: int) -> Sequence[DeadLetter]:
        """Return dead letters, including parked ones, newest first."""
        return self.database.read(admin.dead, queue, limit, timeout=BULK)

    def revive(
        self, ids: Sequence[str] = (), *, parked_tasks: Sequence[str] = (), until_at: float | None = None
    ) -> int:
        """Requeue dead letters, clearing their crash counts and failure results. Return their number."""
        parked = self.database.read(admin.parked_tasks, timeout=self._lease_timeout) if parked_tasks else set()
        tasks = sorted(parked.intersection(parked_tasks))

        def revive(conn: sa.Connection) -> int:
            revived = admin.revive(conn, ids, tasks, until_at)
            if self._results is not None:
                self._results.tasks.delete(conn, revived, keep_success=True)
            return len(revived)

        count = self.database.write(revive, timeout=BULK) if ids or tasks else 0
        if tasks:  # the consumer whose turn it is may not know them
            self._wakeups.wake_all()
        return count

    def drop(self, ids: Sequence[str], *, until_at: float | None = None) -> int:
        """Delete dead letters permanently and return their number."""
        return self.database.write(admin.drop, ids, until_at)

    def pause(self, queue: str, paused: bool) -> None:
        """Pause or resume deliveries from a queue."""
        self.database.write(admin.pause, queue, paused)

    def cancel(self, ids: Sequence[str], keep_s: float = _DAY_S) -> None:
        """Mark tasks as cancelled and requeue their parked messages."""
        self.database.write(admin.cancel, ids, keep_s)

    # ---------------------------------------------------------------- Bus

    def publish_topic(self, topic: str, data: bytes) -> int:
        """Send `data` to the current subscribers of `topic` and return their number."""
        return self.database.execute(bus.publish_topic, topic, data)

    def subscribe(self, topics: Sequence[str]) -> Subscription:
        """Return a subscription to the messages published to `topics` from now on."""
        return bus.SqlSubscription(self.database, self._listener, topics)


_brokers = after_fork_each(SqlBroker.become_new_owner)
