"""One process's membership of a topic's consumer group, and its claims.

The owner of a partition commits each claim and each acknowledgement, and Kafka refuses the commits of a former owner.
A claim outlasts a rebalance: its holder then writes reports, which the new owner reads.
"""

from __future__ import annotations

import math
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import confluent_kafka as kafka  # pyright: ignore[reportMissingImports]
from confluent_kafka import KafkaError, KafkaException, TopicPartition  # pyright: ignore[reportMissingImports]

from celeriac.adapters.base.errors import STORE_ERRORS
from celeriac.adapters.base.queues import Received
from celeriac.adapters.kafka.cluster import SEEK_RECORDS, KafkaCluster, checked, error_code, log, position_of
from celeriac.adapters.kafka.progress import PartitionState, Report, Unfinished

_TICK_S = 0.1
_REVIEW_S = 0.25
_LOOKAHEAD = 300
"""The number of delayed records that one `receive` may claim in addition to its limit."""
_BUFFERED_MAX = 1000
"""A member that has no demand polls one record in each tick, and leaves the group when it has this many."""
_SPANS_MAX = 200
"""Well below the number that fits into the metadata of a commit."""
_BUSY_S = 3.0
"""After this long without demand, the partitions are left to other members if records wait."""
_BUSY_MAYBE_ALONE_S = 10.0
"""The owner of a topic's only partition cannot tell whether there are others, and joining an empty group takes 3 s."""
_STANDBY_S = 10.0
_FAILURES = (KafkaException, TimeoutError, *STORE_ERRORS)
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


@dataclass
class _Owned:
    """A partition that is assigned to this member."""

    progress: PartitionState
    expected: int
    """The offset of the next record that the consumer should return."""
    values: dict[int, bytes] = field(default_factory=dict)
    """Those of the unfinished records, for a further delivery."""


class Member:
    """A consumer that joins the group when it is asked for records. Thread-safe.

    Args:
        cluster: The shared clients.
        topic: An existing topic.
        leases_may_end: Returns False after an outage, during which nobody could renew a lease.
    """

    def __init__(self, cluster: KafkaCluster, topic: str, leases_may_end: Callable[[], bool]) -> None:
        self._cluster = cluster
        self._topic = topic
        self._partitions = len(cluster.partitions(topic))
        self._busy_s = _BUSY_S if self._partitions > 1 else _BUSY_MAYBE_ALONE_S
        self._leases_may_end = leases_may_end
        self._id = secrets.token_hex(6)
        self._lock = threading.RLock()
        self._consumer = kafka.Consumer(cluster.config.consumer(topic))
        self.is_subscribed = False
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
        self._review_at = 0.0
        self._busy_at = 0.0
        self._standby_warning_at: float | None = None
        self._has_warned = False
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
        """Take part in rebalances while nobody asks for records."""
        while not self._closed.wait(_TICK_S):
            with self._lock:
                try:
                    self._poll(len(self._fresh) + 1)
                    if self.is_subscribed and time.monotonic() > self._busy_at:
                        self._make_way()
                except Exception as exc:  # noqa: BLE001 - the next `receive` raises it
                    self._error = exc

    def _make_way(self) -> None:
        """Leave the group if records wait here that another member could take."""
        self._busy_at = time.monotonic() + self._busy_s
        has_waiting = self._fresh or self._returned or self._other_holders()
        is_alone = 1 < self._partitions <= len(self._owned)
        if len(self._fresh) > _BUFFERED_MAX or (has_waiting and not is_alone):
            self.leave()

    def _other_holders(self) -> set[str]:
        return {each.holder for owned in self._owned.values() for each in owned.progress.unfinished.values()} - {
            self._id
        }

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
        except _FAILURES as exc:
            self._error = exc
            stored = {}
        self._owned = {number: _Owned(progress, progress.oldest) for number, progress in stored.items()}
        self._review_at = 0.0
        consumer.assign([TopicPartition(self._topic, number, owned.expected) for number, owned in self._owned.items()])

    def _on_revoke(self, *_: object) -> None:
        numbers = set(self._owned)
        self._owned = {}
        self._fresh.clear()
        self._returned.clear()
        with suppress(*_FAILURES):  # the next renewal tries again
            self._report(numbers & {handle.partition for handle in self._claims})

    def owned(self) -> dict[int, int]:
        """Return the assigned partitions, each with the offset up to which it has been fetched."""
        with self._lock:
            return {number: owned.expected for number, owned in self._owned.items()}

    # ---------------------------------------------------------------- receiving

    def receive(self, limit: int, lease_s: float, is_delayed: Callable[[bytes], bool] | None = None) -> list[Received]:
        """Claim up to `limit` of the records that have been fetched, and the delayed ones before them."""
        with self._lock:
            try:
                self._prepare(limit + _LOOKAHEAD)
                return self._claim(limit, lease_s, is_delayed)
            except _FAILURES as exc:
                # Joining again restores the committed state, whatever this step has left behind.
                self.leave()
                if error_code(exc) not in _NOT_THE_OWNER:
                    raise
                return []

    def _prepare(self, limit: int) -> None:
        now = time.monotonic()
        self._busy_at = now + self._busy_s
        if self._error is not None:
            error, self._error = self._error, None
            raise error
        if not self.is_subscribed:
            self._consumer.subscribe([self._topic], on_assign=self._on_assign, on_revoke=self._on_revoke)
            self.is_subscribed = True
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
            if record.error():
                continue
            owned.expected = offset + 1
            if offset >= owned.progress.next:
                self._fresh.append((number, offset, record.value() or b""))
            elif offset in owned.progress.unfinished:
                owned.values[offset] = record.value() or b""
                self._review_at = 0.0
            elif (wanted := owned.progress.wanted_from(offset)) - offset > SEEK_RECORDS:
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
        elif 0 < owned.expected < self._log_start(number):  # without a commit, the log may start anywhere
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
        """Learn what became of the claims that were not settled through this owner."""
        self._review_at = time.monotonic() + _REVIEW_S
        reports = {holder: self._cluster.reports(self._topic, holder, self._owned) for holder in self._other_holders()}
        now = time.time() if self._leases_may_end() else -math.inf
        changed: set[int] = set()
        self._returned.clear()
        for number, owned in self._owned.items():
            unfinished = owned.progress.unfinished
            for offset, (deliveries, holder) in list(unfinished.items()):
                report = reports.get(holder, {}).get(number) or Report()
                handle = RecordHandle(number, offset, deliveries)
                until_at = report.until_at if offset in report.held else self._claims.get(handle, 0.0)
                if offset in report.finished or (number, offset) in self._finished:
                    del unfinished[offset]
                    owned.values.pop(offset, None)
                    changed.add(number)
                elif until_at <= now and offset in owned.values:
                    self._returned.append((number, offset))
        self._commit(changed)
        self._finished = {each for each in self._finished if each[0] not in self._owned}

    def _claim(self, limit: int, lease_s: float, is_delayed: Callable[[bytes], bool] | None) -> list[Received]:
        got: list[Received] = []
        due = 0
        while due < limit and len(got) - due < _LOOKAHEAD and (self._returned or self._fresh):
            if self._returned:
                number, offset = self._returned.popleft()
                owned = self._owned[number]
                deliveries = owned.progress.unfinished[offset].deliveries + 1
                self._claims.pop(RecordHandle(number, offset, deliveries - 1), None)
            else:
                number, offset, value = self._fresh.popleft()
                owned = self._owned[number]
                deliveries = 1
                owned.progress.next = offset + 1
                owned.values[offset] = value
            owned.progress.unfinished[offset] = Unfinished(deliveries, self._id)
            is_due = is_delayed is None or not is_delayed(owned.values[offset])
            due += is_due
            # A delayed task cannot have run, so its earlier deliveries do not count.
            got.append(
                Received(RecordHandle(number, offset, deliveries), owned.values[offset], deliveries if is_due else 1)
            )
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
            self._report(numbers - self._commit_owned(numbers, ()))
            return [handle for handle in handles if handle not in self._claims]

    def ack(self, handles: Sequence[RecordHandle]) -> list[RecordHandle]:
        """Finish records, and return the handles that were no longer held."""
        with self._lock:
            self._forget_returned()
            numbers = {handle.partition for handle in handles}
            self._report(numbers - self._commit_owned(numbers, handles), handles)
            lost = [handle for handle in handles if handle not in self._claims]
            for handle in handles:
                self._claims.pop(handle, None)
            return lost

    def _forget_returned(self) -> None:
        """Look for ended claims anew, because one of them may be renewed or acknowledged now."""
        if self._returned:
            self._returned.clear()
            self._review_at = 0.0

    def _commit_owned(self, numbers: set[int], finished: Iterable[RecordHandle]) -> set[int]:
        """Commit those of the partitions that this member still owns, and return them."""
        owned = {number: self._owned[number] for number in numbers if number in self._owned}
        self._drop_lost({number: each.progress for number, each in owned.items()})
        for handle in finished:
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
        if numbers:
            states = {number: self._owned[number].progress for number in numbers}
            offsets = [TopicPartition(self._topic, n, each.oldest, each.encode()) for n, each in states.items()]
            checked(self._consumer.commit(offsets=offsets, asynchronous=False))

    def _drop_lost(self, states: dict[int, PartitionState]) -> None:
        """Forget the claims that these states of partitions do not confirm."""
        for handle in list(self._claims):
            state = states.get(handle.partition)
            if state is not None and state.unfinished.get(handle.offset) != (handle.deliveries, self._id):
                del self._claims[handle]

    def _report(self, numbers: Collection[int], finished: Iterable[RecordHandle] = ()) -> None:
        """Tell the owners of partitions which claims this member still holds there, and which it has finished."""
        if not numbers:
            return
        self._drop_lost(self._cluster.progress(self._topic, numbers))
        done = self._finished | {each[:2] for each in finished if each in self._claims and each.partition in numbers}
        reports: dict[int, Report] = {}
        for number in numbers:
            leases = {handle.offset: at for handle, at in self._claims.items() if handle.partition == number}
            reports[number] = Report(
                until_at=max(leases.values(), default=0.0),
                held=frozenset(leases),
                finished=frozenset(offset for partition, offset in done if partition == number),
            )
        self._cluster.write_reports(self._topic, self._id, reports)
        self._finished = done

    def scattered(self) -> set[tuple[int, int]]:
        """Return the partitions and offsets of records to move, so that each partition's state still fits a commit."""
        found: set[tuple[int, int]] = set()
        with self._lock:
            for number, owned in self._owned.items():
                spans = owned.progress.spans() if len(owned.progress.unfinished) > _SPANS_MAX else []
                if len(spans) > _SPANS_MAX:
                    shortest = sorted(spans, key=lambda span: span.count)[: len(spans) * 3 // 4]
                    found.update((number, offset) for span in shortest for offset in span.offsets())
        return found
