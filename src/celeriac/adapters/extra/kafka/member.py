"""One process's membership of a topic's consumer group, and its claims.

The owner of a partition commits each claim and each acknowledgement: it stores the partition's offset with a list of
the unfinished records, as *spans* of consecutive offsets. Kafka refuses the commits of a former owner.

After a rebalance, the claimants of those records may be other members. The owner reads their reports in a periodic
*review*. A record whose claim has ended unfinished returns, and is delivered again. A record that was never delivered
is *fresh*.

A member is *busy* for as long as its worker does not ask for records, and the records in its partitions then wait. A
member whose worker does ask announces its demand. A busy member leaves the group, and so passes on its partitions, only
when it sees such an announcement, or after `_BUSY_S_MAX`. The group is then never empty, which matters because a server
makes the first member of an empty group wait.
"""

from __future__ import annotations

import math
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import confluent_kafka as kafka  # pyright: ignore[reportMissingImports]
from confluent_kafka import KafkaError, KafkaException, TopicPartition  # pyright: ignore[reportMissingImports]

from celeriac._core.wire.envelope import decode_envelope
from celeriac.adapters.base.errors import STORE_ERRORS
from celeriac.adapters.extra.kafka.cluster import SEEK_RECORDS, KafkaCluster, checked, error_code, log, position_of
from celeriac.adapters.extra.kafka.config import DELAYED_SUFFIX
from celeriac.adapters.extra.kafka.progress import Demand, PartitionState, Report, Span, Unfinished, spans_of
from celeriac.adapters.simple.queues import Received

_TICK_S = 0.1
_REVIEW_S = 0.25
_LOOKAHEAD = 300
"""The number of delayed records that one `receive` may claim in addition to its limit."""
_BUFFERED_MAX = 1000
"""A busy member still polls one record in each tick, and pauses its partitions when it has this many."""
_BUSY_S_MIN = 0.5
"""A member that has been busy for this long leaves its waiting records to a member that has no partition."""
_BUSY_S = 2.0
"""After this long, they are left to any idle member. Each rebalance interrupts the whole group."""
_LONG_BUSY_S = 30.0
"""After this long, they are also left to a member that is working on a backlog of its own."""
_BUSY_S_MAX = 300.0
"""After this long, they are left to any other member, because Celery's workers announce nothing."""
_ANNOUNCE_S = 2.0
_FIRST_FETCH_S = 0.5
"""For this long after an assignment, a member that has no records may just not have fetched them."""
_STANDBY_S = 10.0
"""A member that has had no partition for this long logs a warning."""
FAILURES = (KafkaException, TimeoutError, *STORE_ERRORS)
_NOT_THE_OWNER = {
    KafkaError.ILLEGAL_GENERATION,
    KafkaError.UNKNOWN_MEMBER_ID,
    KafkaError.REBALANCE_IN_PROGRESS,
    KafkaError._ASSIGNMENT_LOST,  # noqa: SLF001 - the driver marks its own codes with an underscore
}


class RecordHandle(NamedTuple):
    """One delivery of a record."""

    partition: int
    offset: int
    deliveries: int
    topic: str


@dataclass
class _Owned:
    """A partition that is assigned to this member."""

    progress: PartitionState
    expected: int
    """The offset of the next record that the consumer should return."""
    values: dict[int, bytes] = field(default_factory=dict)
    """By offset, the values of the unfinished records, which are kept for a further delivery."""


class Member:
    """A consumer that joins the group when it is asked for records. Thread-safe.

    Args:
        cluster: The shared clients.
        topic: An existing topic.
        leases_may_end: Returns False after an outage, during which nobody could renew a lease.
        is_shared: Whether members pass partitions to each other while they are busy.
    """

    def __init__(self, cluster: KafkaCluster, topic: str, leases_may_end: Callable[[], bool], is_shared: bool) -> None:
        self._cluster = cluster
        self._topic = topic
        self._partitions = len(cluster.partitions(topic))
        self._limits = cluster.config.commit_limits
        self._is_shared = is_shared
        self._leases_may_end = leases_may_end
        self._id = secrets.token_hex(6)
        self._lock = threading.RLock()

        self._consumer = kafka.Consumer(cluster.config.consumer(topic))
        self.is_subscribed = False
        self.has_progressed = False
        """Whether records have finished since `save_progress`."""

        self._owned: dict[int, _Owned] = {}
        self._fresh: deque[tuple[int, int, bytes]] = deque()
        """The partitions, offsets and values of fetched records that were never delivered."""
        self._returned: deque[tuple[int, int]] = deque()
        """The partitions and offsets of records whose claims have ended."""
        self._claims: dict[RecordHandle, float] = {}
        """When each lease ends, in POSIX seconds."""
        self._finished: set[tuple[int, int]] = set()
        """The partitions and offsets that were acknowledged only in reports."""

        self._error: Exception | None = None
        self._next_commit_at = 0.0
        """The monotonic time before which the server would throttle a commit."""
        self._review_at = 0.0
        self._are_claims_reviewed = False
        """Whether each record that the owned partitions attribute to this member is known to be in `_claims`."""
        self._scattered: dict[int, list[Span]] = {}
        """By partition, the spans that this member holds in a partition of another owner that has too many spans."""
        self._paused: list[TopicPartition] = []

        self._asked_at = 0.0
        """The monotonic time of the last `receive`. The member counts as *busy* since then."""
        self._announce_at = math.inf
        self._own_demand: Demand | None = None
        """The announcement that the thread is to write."""
        self._seen_demand: Demand | None = None
        """The last announcement that was read since this member became busy."""
        self._standby_warning_at: float | None = None
        """When to warn that the last rebalance left this member without a partition. None if it did not."""
        self._has_warned = topic.endswith(DELAYED_SUFFIX)  # the warning about its queue is enough

        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="celeriac-kafka", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Leave the group. Claims stay until their leases end."""
        self._closed.set()
        self._thread.join(self._cluster.timeout_s)
        with self._lock:
            self._consumer.close()

    # ---------------------------------------------------------------- membership

    def _run(self) -> None:
        """Take part in rebalances while nobody asks for records, and exchange announcements of demand."""
        share_at = 0.0 if self._is_shared else math.inf
        while not self._closed.wait(_TICK_S):
            try:
                with self._lock:
                    # The driver handles a rebalance only during a poll, so ask for one more record than is buffered.
                    self._poll(len(self._fresh) + 1)
                    if len(self._fresh) > _BUFFERED_MAX and self._busy_s() > _BUSY_S and not self._paused:
                        self._paused = [TopicPartition(self._topic, number) for number in self._owned]
                        self._consumer.pause(self._paused)
                if time.monotonic() >= share_at:
                    share_at = self._share() + time.monotonic()
            except Exception as exc:  # noqa: BLE001 - the next `receive` raises it
                self._error = exc

    def _busy_s(self) -> float:
        return time.monotonic() - self._asked_at

    def _share(self) -> float:
        """Announce demand or answer that of others, and return the seconds until the next time."""
        demand, self._own_demand = self._own_demand, None
        try:
            if demand is not None:
                self._cluster.announce(self._topic, demand)
            if self._owned and self._busy_s() > _BUSY_S_MIN:
                self._make_way()
        except FAILURES as exc:  # tasks still run
            if error_code(exc) not in _NOT_THE_OWNER:
                log.warning("Kafka topic %s: busy workers cannot pass tasks to idle ones: %s", self._topic, exc)
                return _LONG_BUSY_S
        return _REVIEW_S

    def _make_way(self) -> None:
        """Leave the group if records wait here that another member would take."""
        with self._lock:
            self._review()
            if not (self._fresh or self._returned) or self._is_alone():
                self._seen_demand = None
                return
            if self._busy_s() > _BUSY_S_MAX:
                self.leave()
                return

        demand = self._cluster.demand(self._topic)
        with self._lock:
            if self._busy_s() <= _BUSY_S_MIN:
                return
            # The announcement may be an old one, and its time cannot be trusted, because it comes from another clock.
            # Only a change between two reads shows that a member has demand now.
            is_new = self._seen_demand not in {None, demand}
            self._seen_demand = demand
            if is_new and self._busy_s() > demand.busy_s:
                self.leave()

    def _is_alone(self) -> bool:
        """Return whether the group has no other member, which is known if this one owns all of several partitions.

        The owner of a topic's only partition cannot tell, and gets False.
        """
        return 1 < self._partitions == len(self._owned)

    def _note_demand(self, got: Sequence[Received]) -> None:
        """Prepare this member's announcement of demand, if one is due. The thread writes it.

        The announcement says after how long a busy member should leave its partitions. That is soonest if this member
        has no partition, later if its partitions gave it nothing, and latest if it has just got records.
        """
        now = self._asked_at
        if now < self._announce_at or self._is_alone():
            return
        is_newly_without_partition = self._standby_warning_at is not None and now < self._standby_warning_at
        self._announce_at = now + (_REVIEW_S if is_newly_without_partition else _ANNOUNCE_S)
        if self._owned:
            self._own_demand = Demand(time.time(), _LONG_BUSY_S if got else _BUSY_S)
        else:
            self._own_demand = Demand(time.time(), _BUSY_S_MIN)

    def _resume(self) -> None:
        paused, self._paused = self._paused, []
        if paused:
            self._consumer.resume(paused)

    def leave(self) -> None:
        """Give up all partitions until the next `receive`. Claims stay."""
        with self._lock:
            self._on_revoke()
            self.is_subscribed = False
            self._standby_warning_at = None
            self._consumer.unsubscribe()

    def _on_assign(self, consumer: kafka.Consumer, partitions: list[TopicPartition]) -> None:
        self._standby_warning_at = None if partitions else time.monotonic() + _STANDBY_S
        numbers = [each.partition for each in partitions] if self.is_subscribed else []
        try:
            stored = self._cluster.progress(self._topic, numbers) if numbers else {}
        except FAILURES as exc:
            self._error = exc
            stored = {}
        self._owned = {number: _Owned(progress, progress.oldest) for number, progress in stored.items()}
        self._are_claims_reviewed = False
        self._announce_at = time.monotonic() + (_FIRST_FETCH_S if partitions else 0.0)
        self._review_at = 0.0
        consumer.assign([TopicPartition(self._topic, number, owned.expected) for number, owned in self._owned.items()])

    def _on_revoke(self, *_: object) -> None:
        numbers = set(self._owned)
        self._resume()
        self._announce_at = math.inf
        self._seen_demand = None
        self._owned = {}
        self._fresh.clear()
        self._returned.clear()
        with suppress(*FAILURES):  # the next renewal tries again
            self._report(numbers & {handle.partition for handle in self._claims})

    def owned(self) -> dict[int, int]:
        """Return the assigned partitions, each with the offset up to which it has been fetched."""
        with self._lock:
            return {number: owned.expected for number, owned in self._owned.items()}

    # ---------------------------------------------------------------- receiving

    def receive(self, limit: int, lease_s: float, queue: str | None = None) -> list[Received]:
        """Claim up to `limit` of the records that have been fetched.

        With the name of their `queue`, they are decoded, and the delayed ones do not count towards the limit.
        """
        with self._lock:
            try:
                self._prepare(limit + _LOOKAHEAD)
                got = self._claim(limit, lease_s, queue)
            except FAILURES as exc:
                # Joining again restores the committed state, whatever this call has left behind.
                self.leave()
                if error_code(exc) not in _NOT_THE_OWNER:
                    raise
                return []
            self._note_demand(got)
            return got

    def _prepare(self, limit: int) -> None:
        """Join the group if necessary, fetch until `limit` fresh records wait, and make a review if one is due."""
        now = time.monotonic()
        self._asked_at = now
        self._seen_demand = None
        if self._error is not None:
            error, self._error = self._error, None
            raise error

        if not self.is_subscribed:
            self._consumer.subscribe([self._topic], on_assign=self._on_assign, on_revoke=self._on_revoke)
            self.is_subscribed = True

        if len(self._fresh) < limit:
            self._resume()
        self._poll(limit)
        if now >= self._review_at:
            self._review()

        if self._standby_warning_at is not None and now > self._standby_warning_at and not self._has_warned:
            self._has_warned = True
            log.warning(
                "Kafka topic %s has fewer partitions than workers, so this worker gets tasks only while others are "
                "busy with long ones; add partitions with kafka-topics.sh --alter",
                self._topic,
            )

    def _poll(self, limit: int) -> None:
        """Serve the consumer's callbacks, and fetch until `limit` fresh records wait."""
        while len(self._fresh) < limit and (record := self._consumer.poll(0)) is not None:
            number, offset = position_of(record)
            owned = self._owned.get(number)
            if owned is None:
                continue

            if offset != owned.expected:
                self._skip_to(number, offset)
            if record.error():  # not a record, but the notice that the partition ends here
                continue

            owned.expected = offset + 1
            if offset >= owned.progress.next:
                # The record was never delivered.
                self._fresh.append((number, offset, record.value() or b""))
            elif offset in owned.progress.unfinished:
                # It was delivered before and is unfinished. The next review finds out whether its claim has ended.
                owned.values[offset] = record.value() or b""
                self._review_at = 0.0
            elif (wanted := owned.progress.wanted_from(offset)) - offset > SEEK_RECORDS:
                # It is finished, and so are many after it, which are skipped.
                owned.expected = wanted
                self._consumer.seek(TopicPartition(self._topic, number, wanted))

    def _skip_to(self, number: int, offset: int) -> None:
        """Continue at an unexpected offset, because of a transaction, deleted records or a replaced log."""
        owned = self._owned[number]
        if offset < owned.expected:
            log.warning("Kafka topic %s, partition %d: the log starts again at offset %d", self._topic, number, offset)
            owned.progress = PartitionState(offset)
            self._fresh = deque(each for each in self._fresh if each[0] != number)
            self._claims = {handle: at for handle, at in self._claims.items() if handle.partition != number}
            self._finished = {each for each in self._finished if each[0] != number}
            owned.values.clear()
        # Without a commit, the log may start anywhere.
        elif owned.expected and owned.progress.wanted_from(owned.expected) < self._log_start(number):
            log.warning(
                "Kafka topic %s, partition %d: offsets %d to %d are gone, and any tasks there did not run; check "
                "retention.ms, retention.bytes and cleanup.policy",
                *(self._topic, number, owned.expected, offset - 1),
            )

        unfinished = owned.progress.unfinished
        for gone in [each for each in unfinished if owned.expected <= each < offset]:
            del unfinished[gone]
        owned.expected = offset
        self._review_at = 0.0

    def _log_start(self, number: int) -> int:
        """Return the first offset of a partition, as of the last fetch."""
        start, _ = self._consumer.get_watermark_offsets(TopicPartition(self._topic, number), cached=True)
        return int(start)

    def _review(self) -> None:
        """Learn what became of the claims that were not settled through this owner.

        Each unfinished record of an owned partition has a claimant, which may be another member. If the claimant has
        acknowledged it in a report, it is removed from the partition's state, which is then committed. If its lease has
        ended, it is added to `_returned`, to be delivered again.
        """
        self._review_at = time.monotonic() + _REVIEW_S
        claimants = {span.claimant for owned in self._owned.values() for span in owned.progress.unfinished.spans}
        reports = {
            claimant: self._cluster.reports(self._topic, claimant, self._owned) for claimant in claimants - {self._id}
        }

        # After an outage, no lease may end. Minus infinity is earlier than the end of every lease.
        now = time.time() if self._leases_may_end() else -math.inf
        # This member's own spans need a look only if one of its leases has ended, or if they may have records that it
        # no longer holds. `_review_own` clears the flag again if it finds such a record.
        reviews_own = not self._are_claims_reviewed or min(self._claims.values(), default=math.inf) <= now
        self._are_claims_reviewed = True
        changed = {number for number, owned in self._owned.items() if owned.progress.is_restored}
        self._returned.clear()

        for number, owned in self._owned.items():
            owned.progress.is_restored = False
            if not self._fresh and owned.progress.next < owned.expected:
                # All fetched records have been delivered, so the remaining offsets hold no task. The marker that ends a
                # Kafka transaction is one example. They are committed as finished, or they would count as lag.
                owned.progress.next = owned.expected
                changed.add(number)

            finished: list[int] = []
            for span in owned.progress.unfinished.spans:
                if span.claimant != self._id:
                    finished += self._review_other(number, span, reports[span.claimant].get(number) or Report(), now)
                elif reviews_own:
                    finished += self._review_own(number, span, now)
            for offset in finished:
                del owned.progress.unfinished[offset]
                owned.values.pop(offset, None)
                changed.add(number)

        self._commit(changed)
        self.has_progressed |= bool(changed)
        self._finished = {each for each in self._finished if each[0] not in self._owned}

    def _review_other(self, number: int, span: Span, report: Report, now: float) -> set[int]:
        """Note the returned records in a span of another member, and return the finished offsets."""
        offsets = set(span.offsets())
        finished = offsets & report.finished
        finished.update(offset for partition, offset in self._finished if partition == number and offset in offsets)
        if now > -math.inf:  # otherwise there was an outage, and no claim may end
            # A claim has ended if the claimant's lease has, or if its report does not list the record. The record can
            # be delivered again only once its value has been fetched.
            ended = offsets if report.until_at <= now else offsets - report.held
            fetched = self._owned[number].values.keys() & (ended - finished)
            self._returned.extend((number, offset) for offset in sorted(fetched))
        return finished

    def _review_own(self, number: int, span: Span, now: float) -> list[int]:
        """Note the returned records in a span of this member, and return the finished offsets."""
        finished: list[int] = []
        for offset in span.offsets():
            handle = RecordHandle(number, offset, span.deliveries, self._topic)
            self._are_claims_reviewed &= handle in self._claims
            if (number, offset) in self._finished:
                finished.append(offset)
            elif self._claims.get(handle, 0.0) <= now and offset in self._owned[number].values:
                self._returned.append((number, offset))
        return finished

    def _claim(self, limit: int, lease_s: float, queue: str | None) -> list[Received]:
        """Claim returned records and then fresh ones, until `limit` of them are due, and commit those claims."""
        got: list[Received] = []
        due = 0
        while due < limit and len(got) - due < _LOOKAHEAD and (self._returned or self._fresh):
            if self._returned:
                number, offset = self._returned.popleft()
                owned = self._owned[number]
                deliveries = owned.progress.unfinished[offset].deliveries + 1
                self._claims.pop(RecordHandle(number, offset, deliveries - 1, self._topic), None)
            else:
                number, offset, value = self._fresh.popleft()
                owned = self._owned[number]
                deliveries = 1
                owned.progress.next = offset + 1
                owned.values[offset] = value

            owned.progress.unfinished[offset] = Unfinished(deliveries, self._id)
            envelope = None if queue is None else decode_envelope(owned.values[offset], queue)
            is_due = envelope is None or (envelope.message.eta_at or 0.0) <= time.time()
            due += is_due
            # A delayed task cannot have run, so its earlier deliveries do not count.
            handle = RecordHandle(number, offset, deliveries, self._topic)
            got.append(Received(handle, owned.values[offset], deliveries if is_due else 1, envelope))

        self._commit({each.handle.partition for each in got})
        self._claims.update(dict.fromkeys((each.handle for each in got), time.time() + lease_s))
        return got

    # ---------------------------------------------------------------- claims

    def renew(self, handles: Sequence[RecordHandle], lease_s: float) -> list[RecordHandle]:
        """Extend leases, and return the handles that are no longer held."""
        with self._lock:
            held = [handle for handle in handles if handle in self._claims]
            self._claims.update(dict.fromkeys(held, time.time() + lease_s))
            self._forget_returned()
            numbers = {handle.partition for handle in held}
            self._report(numbers - self._commit_owned(numbers, held, finishes=False), held)
            return [handle for handle in handles if handle not in self._claims]

    def ack(self, handles: Sequence[RecordHandle]) -> list[RecordHandle]:
        """Finish records, and return the handles that were no longer held."""
        with self._lock:
            self._forget_returned()
            numbers = {handle.partition for handle in handles}
            self._report(numbers - self._commit_owned(numbers, handles, finishes=True), handles, finishes=True)
            self.has_progressed = True
            lost = [handle for handle in handles if handle not in self._claims]
            for handle in handles:
                self._claims.pop(handle, None)
            return lost

    def _forget_returned(self) -> None:
        """Look for ended claims anew, because one of them may be renewed or acknowledged now."""
        if self._returned:
            self._returned.clear()
            self._review_at = 0.0

    def _commit_owned(self, numbers: set[int], handles: Sequence[RecordHandle], finishes: bool) -> set[int]:
        """Commit those of the partitions that this member still owns, and return them.

        With `finishes`, the records of `handles` are committed as acknowledged. The commit also proves the ownership,
        because Kafka refuses that of a former owner. The caller writes reports for the partitions that are not
        returned.
        """
        owned = {number: self._owned[number] for number in numbers if number in self._owned}
        self._drop_lost({number: each.progress for number, each in owned.items()}, handles)

        if finishes:
            for handle in handles:
                if handle.partition in owned and handle in self._claims:
                    del owned[handle.partition].progress.unfinished[handle.offset]
                    owned[handle.partition].values.pop(handle.offset, None)

        try:
            self._commit(owned)
        except KafkaException as exc:
            self.leave()
            if error_code(exc) not in _NOT_THE_OWNER:
                raise
            return set()
        return set(owned)

    def _commit(self, numbers: Collection[int]) -> None:
        if not numbers:
            return

        if (pause_s := self._next_commit_at - time.monotonic()) > 0:
            time.sleep(pause_s)
        self._next_commit_at = time.monotonic() + self._limits.interval_s

        chars_max = self._limits.chars_max
        states = {number: self._owned[number].progress for number in numbers}
        offsets = [TopicPartition(self._topic, n, each.oldest, each.encode(chars_max)) for n, each in states.items()]
        checked(self._consumer.commit(offsets=offsets, asynchronous=False))

    def _drop_lost(self, states: dict[int, PartitionState], handles: Sequence[RecordHandle]) -> None:
        """Forget each claim in `handles` if its partition's state no longer shows this member and this delivery."""
        for handle in handles:
            state = states.get(handle.partition)
            if state is not None and state.unfinished.get(handle.offset) != (handle.deliveries, self._id):
                self._claims.pop(handle, None)

    def _report(self, numbers: Collection[int], handles: Sequence[RecordHandle] = (), finishes: bool = False) -> None:
        """Tell the owners of partitions which claims this member still holds there, and which it has finished."""
        if not numbers:
            return

        states = self._cluster.progress(self._topic, numbers)
        self._drop_lost(states, handles)
        # A report replaces the one before, so it repeats each acknowledgement until the owner has committed that.
        done = {(n, offset) for n, offset in self._finished if n not in states or not states[n].is_finished(offset)}
        if finishes:
            done.update(each[:2] for each in handles if each in self._claims and each.partition in numbers)

        reports: dict[int, Report] = {}
        for number in numbers:
            leases = {handle.offset: at for handle, at in self._claims.items() if handle.partition == number}
            reports[number] = Report(
                until_at=max(leases.values(), default=0.0),
                held=frozenset(leases),
                finished=frozenset(offset for partition, offset in done if partition == number),
            )
            spans = spans_of(reports[number].held - reports[number].finished)
            is_crowded = max(len(spans), len(states[number].unfinished.spans)) > self._limits.spans_max
            self._scattered[number] = spans if is_crowded else []

        self._cluster.write_reports(self._topic, self._id, reports)
        self._finished = done

    def save_progress(self) -> None:
        """Copy the group's commits to the state store."""
        with self._lock:
            self.has_progressed = False
            reported = list(self._finished)
        try:
            self._cluster.save_progress(self._topic, reported)
        except FAILURES:
            self.has_progressed = True
            raise

    def scattered(self) -> list[tuple[int, int]]:
        """Return the partitions and offsets of records to move, so that each partition's state still fits a commit.

        Where a partition has too many spans, these are the records in the shortest three quarters of this member's
        spans. The caller replaces those that it has not delivered with copies, which are consecutive.
        """
        found: list[tuple[int, int]] = []
        with self._lock:
            crowded, self._scattered = self._scattered, {}
            for number, owned in self._owned.items():
                if len(owned.progress.unfinished.spans) > self._limits.spans_max:
                    crowded[number] = [span for span in owned.progress.unfinished.spans if span.claimant == self._id]
            for number, spans in crowded.items():
                shortest = sorted(spans, key=lambda span: span.count)[: len(spans) * 3 // 4]
                found += [(number, offset) for span in shortest for offset in span.offsets()]
        return found
