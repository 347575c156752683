"""The requests to a Kafka cluster that need no membership of a group: topics, sending, offsets and browsing.

Celeriac keeps its shared state in the metadata of offset commits (`celeriac.adapters.extra.kafka.progress`), in several
groups for each topic:

- ``GROUP``, which the workers join, has the progress of each partition.
- ``GROUP.CLAIMANT`` has the reports of the member with the id ``CLAIMANT``.
- ``GROUP.demand`` has the last *announcement* by which a member has asked busy members for their partitions.
- ``GROUP.queue.TOPIC``, the *listing group*, only shows by its existence that the topic is a queue.

Only the first of these groups has members. In the commits of the others, the offset is always 0.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import confluent_kafka as kafka  # pyright: ignore[reportMissingImports]
import msgspec
from confluent_kafka import KafkaError, KafkaException, TopicPartition  # pyright: ignore[reportMissingImports]
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic  # pyright: ignore[reportMissingImports]

from celeriac._core.model.stores.unknown_errors import mark_unknown
from celeriac._core.runtime.batches import batched
from celeriac.adapters.base.errors import StoreLoginRefused, StoreRejected, StoreUnavailable, TlsError
from celeriac.adapters.base.state import StateStore
from celeriac.adapters.extra.kafka.config import KafkaConfig
from celeriac.adapters.extra.kafka.progress import Demand, PartitionState, Report
from celeriac.adapters.extra.kafka.rights import creation_denied, group_denied, topic_denied

log = logging.getLogger("celeriac.kafka")

SEEK_RECORDS = 2000
"""More unwanted records than this are skipped with a new request, instead of being read."""
_PAUSE_S = 0.05
_WINDOW = 2000
"""The number of messages that are sent before waiting for the server."""
_REPLICAS = 3
_UNUSED_S = 90.0
"""Longer than the usual interval between two requests for metrics."""
_FIRST_WAITS = (0.05, 0.1, 0.25, 0.6)
"""The waits of the first requests of a new consumer, as fractions of the timeout."""
_TRANSIENT_ERRORS = {
    KafkaError.COORDINATOR_LOAD_IN_PROGRESS,
    KafkaError.COORDINATOR_NOT_AVAILABLE,
    KafkaError.NOT_COORDINATOR,
    KafkaError.LEADER_NOT_AVAILABLE,
    KafkaError.NOT_LEADER_FOR_PARTITION,
    KafkaError.UNKNOWN_TOPIC_OR_PART,
    KafkaError._UNKNOWN_PARTITION,  # noqa: SLF001 - the driver marks its own codes with an underscore
}
"""Errors of a topic that has just been created, or of a server that has just taken over."""
_REFUSALS = {KafkaError._AUTHENTICATION: StoreLoginRefused, KafkaError._SSL: TlsError}  # noqa: SLF001 - as above
_NOT_CREATED = {
    KafkaError.POLICY_VIOLATION,
    KafkaError.INVALID_CONFIG,
    KafkaError.INVALID_PARTITIONS,
    KafkaError.INVALID_REPLICATION_FACTOR,
}
_TOPIC_DENIED = {KafkaError.TOPIC_AUTHORIZATION_FAILED, KafkaError.CLUSTER_AUTHORIZATION_FAILED}
"""A producer gets the second if it may write to no topic at all."""
_REJECTED = {
    KafkaError.MSG_SIZE_TOO_LARGE: "raise its max.message.bytes",
    KafkaError.RECORD_LIST_TOO_LARGE: "raise its segment.bytes",
    KafkaError.INVALID_RECORD: "check its cleanup.policy and the validation of records",
    KafkaError.TOPIC_EXCEPTION: "check its name",
}
_FAILED_EARLIER = KafkaError._FATAL  # noqa: SLF001 - as above
"""The error of a producer that has had a fatal error before, and cannot be used any more."""
END_OF_PARTITION = KafkaError._PARTITION_EOF  # noqa: SLF001 - as above


class _Checkpoint(msgspec.Struct):
    topic_id: str
    """A topic that is deleted and created again has the same offsets, but another id."""
    commits: dict[int, tuple[int, str]]
    """The offset and the metadata of each partition."""


class Checkpoints:
    """Copies of the commits of all groups, in the state store. Thread-safe.

    Kafka forgets the commits of a group that has had no member for ``offsets.retention.minutes``, and the tasks that
    its topic retains would then run again. A copy that is out of date repeats tasks, and loses none.

    Args:
        store: The state store.
        topic_id: Returns the id of a topic, or None if the server has no ids.
    """

    def __init__(self, store: StateStore, topic_id: Callable[[str], str | None]) -> None:
        self._store = store
        self._topic_id = topic_id

    def save(self, group: str, topic: str, topic_id: str, states: Mapping[int, PartitionState]) -> None:
        """Replace the copy. The id must have been read before the states."""
        commits = {number: (state.oldest, state.encode()) for number, state in states.items() if state.next}
        with self._store.session() as kv:
            kv.set(self._key(group, topic), msgspec.json.encode(_Checkpoint(topic_id, commits)), None)

    def load(self, group: str, topic: str, partitions: Collection[int]) -> dict[int, PartitionState]:
        """Return the states of those of the partitions that have a copy."""
        with self._store.session() as kv:
            (data,) = kv.get_many([self._key(group, topic)])
        if data is None:
            return {}
        copy = msgspec.json.decode(data, type=_Checkpoint)
        states = {n: PartitionState.decode(*copy.commits[n]) for n in partitions if n in copy.commits}
        for state in states.values():
            state.is_restored = True
        return states if states and copy.topic_id == self._topic_id(topic) else {}

    def _key(self, group: str, topic: str) -> str:
        return self._store.key("offsets", f"{group}:{topic}")


def error_code(exc: BaseException) -> int | None:
    """Return the code of the driver's exception, or None for any other."""
    error: Any = exc.args[0] if isinstance(exc, KafkaException) and exc.args else None
    return error.code() if isinstance(error, KafkaError) else None


def checked(partitions: Iterable[TopicPartition]) -> list[TopicPartition]:
    """Return the partitions of an answer. Raises KafkaException if one has an error."""
    listed = list(partitions)
    for each in listed:
        if each.error is not None:
            raise KafkaException(each.error)
    return listed


@dataclass
class _Clients:
    admin: AdminClient
    producer: kafka.Producer | None
    """None after a fatal error, until the next send."""


class KafkaCluster:
    """The clients that all queues share. Thread-safe. The methods raise KafkaException or a store error."""

    def __init__(self, config: KafkaConfig, timeout_s: float, store: StateStore | None) -> None:
        self.config = config
        self._checkpoints = None if store is None else Checkpoints(store, self._topic_id)
        self.timeout_s = timeout_s
        self._errors: deque[KafkaError] = deque(maxlen=10)
        self._clients: _Clients | None = _Clients(
            AdminClient({"error_cb": self._errors.append, **config.admin()}), kafka.Producer(config.producer(timeout_s))
        )

        self._reporting = threading.Lock()
        """Held while polling the producer for its confirmations, which the driver calls delivery reports."""
        self._reader: kafka.Consumer | None = None
        """The consumer that reads records and the bounds of partitions, without claiming anything."""
        self._reading = threading.Lock()
        self._outsiders: dict[str, tuple[kafka.Consumer, float]] = {}
        """By group, an *outsider*, which reads and writes its offsets without joining, and the time of its last use."""
        self._asking_groups = threading.Lock()

    def close(self) -> None:
        """Disconnect. Later requests raise StoreUnavailable."""
        self._clients = None  # they disconnect when the last request has returned
        with self._asking_groups:
            while self._outsiders:
                self._outsiders.popitem()[1][0].close()
        with self._reading:
            if self._reader is not None:
                self._reader.close()
                self._reader = None

    def _current(self) -> _Clients:
        clients = self._clients
        if clients is None:
            raise StoreUnavailable("the Kafka broker was closed")
        return clients

    @property
    def _admin(self) -> AdminClient:
        return self._current().admin

    def _retrying(self, request: Callable[[], Any]) -> Any:
        """Return the result of a request, which is repeated after transient errors until the timeout."""
        deadline = time.monotonic() + self.timeout_s
        while True:
            self._admin.poll(0)  # errors wait in memory until then
            try:
                return request()
            except KafkaException as exc:
                if error_code(exc) not in _TRANSIENT_ERRORS or time.monotonic() > deadline:
                    raise
            time.sleep(_PAUSE_S)

    def _ask(self, method: Callable[..., Mapping[Any, Future[Any]]], subject: object) -> Any:
        """Make a request of the administration client about one subject, and return the answer."""

        def request() -> Any:
            (answer,) = method([subject], request_timeout=self.timeout_s).values()
            return answer.result(2 * self.timeout_s)

        return self._retrying(request)

    # ---------------------------------------------------------------- rights

    @contextmanager
    def needing(self, topic: str, *rights: str) -> Iterator[None]:
        """Enclose requests that need these rights on a topic, and name the topic or its group if one is refused."""
        try:
            yield
        except KafkaException as exc:
            code = error_code(exc)
            if code == KafkaError.GROUP_AUTHORIZATION_FAILED:
                raise group_denied(self.config.group_of(topic)) from exc
            if code in _TOPIC_DENIED:
                raise topic_denied(topic, *rights) from exc
            if code in _REJECTED:
                raise StoreRejected(f"Kafka rejected a write to the topic {topic}: {exc}; {_REJECTED[code]}") from exc
            raise

    def require(self, topic: str, *rights: str) -> None:
        """Raise QueueDenied if the server says that the user lacks one of these rights. The topic need not exist."""
        admin = self._admin  # it must outlive the request
        answers = admin.describe_topics(
            kafka.TopicCollection([topic]), include_authorized_operations=True, request_timeout=self.timeout_s
        )

        try:
            with self.needing(topic, *rights):
                operations = answers[topic].result(2 * self.timeout_s).authorized_operations
        except KafkaException as exc:
            if error_code(exc) not in _TRANSIENT_ERRORS:
                raise
            return

        granted = {each.name.title().replace("_", "") for each in operations or ()}
        missing = [right for right in rights if right not in granted]
        if granted and missing:  # not every server reports them
            raise topic_denied(topic, *missing)

    def require_groups(self, topic: str) -> None:
        """Raise QueueDenied if the user has no right on a topic's groups. Only the listing group is tested."""
        with self.needing(topic, "Read"):
            self._new_outsider(self.config.listing_group_of(topic), topic).close()

    def require_commits(self, topic: str) -> None:
        """Raise QueueDenied unless the user may also commit in a topic's groups. It commits in the listing group."""
        self.commit(self.config.listing_group_of(topic), [TopicPartition(topic, 0, 0)])

    def require_creation(self, topic: str) -> None:
        """Raise QueueDenied if the user may not create a topic. Creates nothing."""
        try:
            self._ask(partial(self._admin.create_topics, validate_only=True), NewTopic(topic, 1))
        except KafkaException as exc:
            if error_code(exc) in _TOPIC_DENIED:  # other errors may not apply to the real settings
                raise creation_denied(topic) from exc

    # ---------------------------------------------------------------- topics

    def metadata(self, topic: str | None = None) -> Any:
        """Return the servers, and one topic or all that the user may see."""
        try:
            return self._admin.list_topics(topic, timeout=self.timeout_s)
        except KafkaException as exc:
            # The exception only says that no server answered.
            self._admin.poll(0)
            errors = [self._errors.popleft() for _ in range(len(self._errors))]
            for error in errors:
                if error.code() in _REFUSALS:
                    raise _REFUSALS[error.code()](f"Kafka: {error.str()}") from exc
            reason = errors[0].str() if errors else exc
            raise StoreUnavailable(f"no Kafka server of {self.config.servers} answered: {reason}") from exc

    def partitions(self, topic: str) -> list[int]:
        """Return the partitions of a topic, or none if it does not exist or the user has no right on it."""
        # Workers repeat this, and the server would log each question about a single topic that it denies.
        found = self.metadata().topics.get(topic)
        return sorted(found.partitions) if found else []

    def create(self, topic: str, partitions: int, settings: Mapping[str, str]) -> bool:
        """Create a topic unless it exists. Return whether it was missing."""
        metadata = self.metadata()
        if topic in metadata.topics:
            return False

        replicas = self.config.replicas or min(_REPLICAS, len(metadata.brokers))
        try:
            self._ask(self._admin.create_topics, NewTopic(topic, partitions, replicas, config=dict(settings)))
        except KafkaException as exc:
            code = error_code(exc)
            if code in _TOPIC_DENIED:
                self.require(topic, "Read", "Write")  # it may exist, and be hidden from this user
                raise creation_denied(topic) from exc
            if code in _NOT_CREATED:
                raise creation_denied(topic, exc.args[0].str()) from exc
            if code != KafkaError.TOPIC_ALREADY_EXISTS:
                raise

        self._retrying(lambda: self._check_exists(topic))
        return True

    def _check_exists(self, topic: str) -> None:
        if not self.partitions(topic):
            raise KafkaException(KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART))

    def settings(self, topic: str) -> dict[str, str]:
        """Return the effective settings of a topic."""
        with self.needing(topic, "DescribeConfigs"):
            entries = self._ask(self._admin.describe_configs, ConfigResource("topic", topic))
        return {name: entry.value for name, entry in entries.items()}

    def _topic_id(self, topic: str) -> str | None:
        admin = self._admin  # it must outlive the request
        found = self._ask(lambda names, **more: admin.describe_topics(kafka.TopicCollection(names), **more), topic)
        return str(found.topic_id) if found.topic_id and found.topic_id.get_most_significant_bits() else None

    def delete_before(self, topic: str, partition: int, offset: int) -> None:
        """Delete the records of a partition before an offset."""
        with self.needing(topic, "Delete"):
            self._ask(self._admin.delete_records, TopicPartition(topic, partition, offset))

    # ---------------------------------------------------------------- sending

    def send(self, topic: str, values: Sequence[bytes], confirmed: set[bytes] | None = None) -> None:
        """Store records, and return when all replicas that are in sync have them.

        The values of the stored records are added to `confirmed`, also if others fail.
        """
        clients = self._current()
        producer = clients.producer
        if producer is None:
            producer = kafka.Producer(self.config.producer(self.timeout_s))
            clients.producer = producer

        with self.needing(topic, "Write"):
            try:
                for some in batched(values, _WINDOW):
                    self._send(producer, topic, some, set() if confirmed is None else confirmed)
            except KafkaException as exc:
                code = error_code(exc)
                if code == _FAILED_EARLIER or (code is not None and exc.args[0].fatal()):
                    clients.producer = None
                    producer.poll(0)  # raises the cause of an earlier failure
                raise

    def _send(self, producer: kafka.Producer, topic: str, values: Sequence[bytes], confirmed: set[bytes]) -> None:
        reports: list[tuple[KafkaError | None, int | None]] = []

        def on_delivery(value: bytes, error: KafkaError | None, record: kafka.Message) -> None:
            offset = record.offset()
            if error is None and offset is not None and offset >= 0:
                confirmed.add(value)
            reports.append((error, offset))

        for value in values:
            producer.produce(topic, value, on_delivery=partial(on_delivery, value))

        deadline = time.monotonic() + 2 * self.timeout_s
        while len(reports) < len(values):
            if time.monotonic() > deadline:
                raise StoreUnavailable(f"Kafka did not confirm a message for {topic} (broker_connection_timeout)")
            with self._reporting:  # a poll serves the reports of all threads
                if len(reports) < len(values):
                    producer.poll(_PAUSE_S)

        for error, offset in reports:
            if error is not None:
                raise KafkaException(error)
            if offset is None or offset < 0:
                text = f"Kafka reported no offset for a message in {topic}, so it may not be stored"
                raise mark_unknown(StoreUnavailable(text))

    # ---------------------------------------------------------------- groups

    def groups(self) -> dict[str, bool]:
        """Return the names of all consumer groups, each with whether it has members."""
        admin = self._admin  # it must outlive the request
        listed = admin.list_consumer_groups(request_timeout=self.timeout_s).result(2 * self.timeout_s)
        return {each.group_id: each.state != kafka.ConsumerGroupState.EMPTY for each in listed.valid}

    def has_members(self, topic: str) -> bool:
        """Return whether a topic's group has members."""
        return self.groups().get(self.config.group_of(topic), False)

    def _of_group(self, group: str, topic: str, request: Callable[[kafka.Consumer], Any]) -> list[TopicPartition]:
        """Make a request about a group's offsets, through a consumer that does not join it.

        Keep to consumers for this: the administration client's requests about single groups are not dependable.
        """
        with self._asking_groups, self.needing(topic, "Read"):
            self._current()
            now = time.monotonic()
            for name in [name for name, (_, used_at) in self._outsiders.items() if now - used_at > _UNUSED_S]:
                self._outsiders.pop(name)[0].close()

            consumer = self._outsiders.pop(group)[0] if group in self._outsiders else self._new_outsider(group, topic)
            _close_if_denied(consumer)
            try:
                answer: list[TopicPartition] = self._retrying(lambda: checked(request(consumer)))
            except Exception:
                _close_if_denied(consumer)
                self._outsiders[group] = (consumer, now)
                raise
            self._outsiders[group] = (consumer, now)
            return answer

    def _new_outsider(self, group: str, topic: str) -> kafka.Consumer:
        """Return a consumer that does not join its group. Raises KafkaException if that is denied."""
        limits = dict.fromkeys(("session.timeout.ms", "socket.timeout.ms"), int(self.timeout_s * 1000) + 1500)
        consumer = kafka.Consumer({**self.config.consumer(topic), **limits, "group.id": group})
        # A request about a denied group only times out, and the denial arrives as a separate event. The first requests
        # are therefore short, and the events are checked after each.
        for fraction in _FIRST_WAITS:
            with suppress(KafkaException):
                consumer.committed([TopicPartition(topic, 0)], timeout=fraction * self.timeout_s)
                break
            _close_if_denied(consumer)
        return consumer

    def commits(self, group: str, partitions: list[TopicPartition]) -> list[TopicPartition]:
        """Return a group's commits in partitions of one topic. The offset is negative where there is none."""
        if not partitions:
            return []
        return self._of_group(
            group, partitions[0].topic, lambda consumer: consumer.committed(partitions, timeout=self.timeout_s)
        )

    def commit(self, group: str, partitions: list[TopicPartition]) -> None:
        """Commit offsets of a group that has no members."""
        self._of_group(
            group, partitions[0].topic, lambda consumer: consumer.commit(offsets=partitions, asynchronous=False)
        )

    def progress(self, topic: str, partitions: Collection[int]) -> dict[int, PartitionState]:
        """Return the committed state of partitions, or its copy where Kafka has forgotten it."""
        group = self.config.group_of(topic)
        commits = self.commits(group, [TopicPartition(topic, each) for each in partitions])
        states = {each.partition: PartitionState.decode(each.offset, each.metadata) for each in commits}
        missing = [each.partition for each in commits if each.offset < 0]
        if missing and self._checkpoints is not None:
            states |= self._checkpoints.load(group, topic, missing)
        return states

    def save_progress(self, topic: str, reported: Iterable[tuple[int, int]]) -> None:
        """Copy the committed state of a topic to the state store.

        `reported` has the partitions and offsets of records that were acknowledged only in reports so far. The copy has
        them as finished.
        """
        if self._checkpoints is None or (topic_id := self._topic_id(topic)) is None:
            return
        states = self.progress(topic, self.partitions(topic))
        for number, offset in reported:
            states[number].unfinished.pop(offset, None)
        self._checkpoints.save(self.config.group_of(topic), topic, topic_id, states)

    def delete_finished(self, topic: str) -> None:
        """Delete the records before the oldest unfinished one of each partition."""
        bounds = self.bounds(topic)
        for number, state in self.progress(topic, bounds).items():
            if state.oldest > bounds[number].start:
                self.delete_before(topic, number, state.oldest)

    def reports(self, topic: str, claimant: str, partitions: Collection[int]) -> dict[int, Report]:
        """Return a member's reports by partition."""
        commits = self.commits(
            self._reports_group(topic, claimant), [TopicPartition(topic, each) for each in partitions]
        )
        return {each.partition: Report.decode(each.metadata) for each in commits}

    def write_reports(self, topic: str, claimant: str, reports: Mapping[int, Report]) -> None:
        """Replace a member's reports in some partitions."""
        chars_max = self.config.commit_limits.chars_max
        commits = [TopicPartition(topic, number, 0, report.encode(chars_max)) for number, report in reports.items()]
        self.commit(self._reports_group(topic, claimant), commits)

    def demand(self, topic: str) -> Demand:
        """Return the last announcement of a topic's members."""
        (commit,) = self.commits(self._reports_group(topic, "demand"), [TopicPartition(topic, 0)])
        return Demand.decode(commit.metadata)

    def announce(self, topic: str, demand: Demand) -> None:
        """Replace that announcement."""
        self.commit(self._reports_group(topic, "demand"), [TopicPartition(topic, 0, 0, demand.encode())])

    def _reports_group(self, topic: str, claimant: str) -> str:
        return f"{self.config.group_of(topic)}.{claimant}"

    # ---------------------------------------------------------------- browsing

    def _current_reader(self, topic: str) -> kafka.Consumer:
        self._current()
        if self._reader is None:
            # The driver needs a group and looks it up, although the reader never uses it.
            self._reader = kafka.Consumer({**self.config.consumer(topic), "fetch.wait.max.ms": 10})
        return self._reader

    def bounds(self, topic: str) -> dict[int, range]:
        """Return the offsets that each partition has, with two requests to each server."""
        partitions = sorted(self.metadata(topic).topics[topic].partitions)
        if not partitions:
            return {}
        starts = self._offsets_at(topic, partitions, kafka.OFFSET_BEGINNING)
        ends = self._offsets_at(topic, partitions, kafka.OFFSET_END)
        return {number: range(starts[number], ends[number]) for number in partitions}

    def _offsets_at(self, topic: str, partitions: Iterable[int], position: int) -> dict[int, int]:
        subjects = [TopicPartition(topic, number, position) for number in partitions]
        with self._reading, self.needing(topic, "Read"):
            reader = self._current_reader(topic)
            found = self._retrying(lambda: checked(reader.offsets_for_times(subjects, timeout=self.timeout_s)))
        if any(each.offset < 0 for each in found):
            raise StoreUnavailable(f"Kafka did not report the offsets of all partitions of {topic}")
        return {each.partition: each.offset for each in found}

    def read(self, topic: str, wanted: Mapping[int, Sequence[int]]) -> dict[tuple[int, int], bytes]:
        """Return the values of records by partition and offset, given ascending offsets by partition."""
        left = {partition: deque(offsets) for partition, offsets in wanted.items() if offsets}
        found: dict[tuple[int, int], bytes] = {}
        if not left:
            return found

        with self._reading, self.needing(topic, "Read"):
            reader = self._current_reader(topic)
            reader.assign([TopicPartition(topic, partition, offsets[0]) for partition, offsets in left.items()])
            try:
                while any(left.values()):
                    self._read_next(reader, topic, left, found)
            finally:
                reader.unassign()
        return found

    def _read_next(
        self, reader: kafka.Consumer, topic: str, left: Mapping[int, deque[int]], found: dict[tuple[int, int], bytes]
    ) -> None:
        """Read one event. Remove the offsets up to it from `left`, and add its value to `found` if it was wanted."""
        record = reader.poll(self.timeout_s)
        if record is None:
            raise StoreUnavailable(f"Kafka did not send the records of {topic} (broker_connection_timeout)")
        if _is_group_denial(record):
            return

        partition, offset = position_of(record)
        offsets = left[partition]
        if record.error():
            # This is the end of the partition, so the remaining offsets have no records.
            offsets.clear()
        elif offsets:
            while offsets and offsets[0] <= offset:
                if offsets.popleft() == offset:
                    found[partition, offset] = record.value() or b""
            if not offsets:
                reader.incremental_unassign([TopicPartition(topic, partition)])
            elif offsets[0] - offset > SEEK_RECORDS:
                reader.seek(TopicPartition(topic, partition, offsets[0]))


def _is_group_denial(event: kafka.Message) -> bool:
    error = event.error()
    return error is not None and error.code() == KafkaError.GROUP_AUTHORIZATION_FAILED


def _close_if_denied(consumer: kafka.Consumer) -> None:
    """Discard the errors that a consumer keeps. If its group was denied, which it reports once, close it and raise."""
    while (event := consumer.poll(0)) is not None:
        if _is_group_denial(event):
            consumer.close()
            raise KafkaException(event.error())


def position_of(record: kafka.Message) -> tuple[int, int]:
    """Return the partition and offset of a record or of a partition's end. Raises KafkaException for other events."""
    error = record.error()
    if error is not None and error.code() != END_OF_PARTITION:
        raise KafkaException(error)
    partition = record.partition()
    offset = record.offset()
    assert partition is not None
    assert offset is not None
    return partition, offset
