"""The Kafka broker: ``confluentkafka://user:password@host:9092``, on confluent-kafka.

As in Celery, a queue is a topic, a record's value is the JSON envelope, and workers join ``QUEUE-consumer-group``.
"""

from __future__ import annotations

import ctypes
import itertools
import threading
import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from confluent_kafka import KafkaError, KafkaException, TopicPartition  # pyright: ignore[reportMissingImports]

from celeriac.adapters.base.dead_letters import DEAD_QUEUE, PARKED_QUEUE
from celeriac.adapters.base.errors import StoreMisconfigured, StoreRejected, StoreUnavailable
from celeriac.adapters.base.queues import QueueItem, Received, Traits
from celeriac.adapters.base.simple_broker import SimpleBroker
from celeriac.adapters.kafka.cluster import KafkaCluster, error_code, log
from celeriac.adapters.kafka.config import GROUP_SUFFIX, KafkaConfig
from celeriac.adapters.kafka.member import Member
from celeriac.adapters.kafka.progress import Report
from celeriac.model.errors import CeleriacError
from celeriac.model.message import Depth
from celeriac.wire.envelope import decode_envelope

_LETTERS = (DEAD_QUEUE, PARKED_QUEUE)
_LETTER_SETTINGS = {"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1"}
_INDEX_GROUP = "celeriac-queues"
"""A group without members. Its commits name the topics that were created as queues."""
_RECORD_OVERHEAD_BYTES = 1024
_JOIN_S = 10.0
"""By default, a server makes the first member of a group wait for 3 s, and waits 6 s or more for a dead one."""
_POLL_S = 0.02
_COUNTED_MAX = 1000
"""The number of messages of a queue that are read to see whether they are delayed."""
_RETENTION_MS_MIN = 7 * 86_400_000
_ERRORS: dict[int | None, type[CeleriacError]] = {
    **dict.fromkeys(
        (
            KafkaError._INVALID_ARG,  # noqa: SLF001 - the driver marks its own codes with an underscore
            KafkaError.TOPIC_AUTHORIZATION_FAILED,
            KafkaError.GROUP_AUTHORIZATION_FAILED,
            KafkaError.CLUSTER_AUTHORIZATION_FAILED,
            KafkaError.INVALID_REPLICATION_FACTOR,
            KafkaError.INVALID_CONFIG,
            KafkaError.INVALID_SESSION_TIMEOUT,
            KafkaError.INCONSISTENT_GROUP_PROTOCOL,
            KafkaError.POLICY_VIOLATION,
        ),
        StoreMisconfigured,
    ),
    **dict.fromkeys(
        (KafkaError.MSG_SIZE_TOO_LARGE, KafkaError.INVALID_RECORD, KafkaError.TOPIC_EXCEPTION), StoreRejected
    ),
}


class KafkaBroker(SimpleBroker):
    """Queues as Kafka topics. docs/guides/other-systems.md lists the transport options."""

    takes_several_urls = True
    handles_tls_options = True
    _cluster: KafkaCluster | None = None

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        config = KafkaConfig(url, options)
        self._config = config
        traits = Traits(
            "kafka",
            "process",  # Kafka does not flush before it confirms, and a topic may have a single replica
            message_bytes_max=config.message_bytes_max - _RECORD_OVERHEAD_BYTES,
            detects_lost_leases=True,
            poll_s=_POLL_S,
            prefetch_scale=2.0,
        )
        super().__init__(url, options, traits, f"kafka://{config.servers}/{config.prefix}")
        self._members: dict[str, Member] = {}
        self._joining = threading.Lock()
        self._existing: set[str] = set()
        self._inspected: set[str] = set()

    # ---------------------------------------------------------------- the connection

    def _connect(self) -> None:
        self._cluster = KafkaCluster(self._config, self.timeout_s)
        self._cluster.metadata()

    def _disconnect(self) -> None:
        with self._joining:
            clients = [*self._members.values(), self._cluster]
            self._members = {}
            self._cluster = None
        for client in filter(None, clients):
            client.close()

    def _after_fork(self) -> None:
        super()._after_fork()
        # Freeing a client would wait for its threads, which exist only in the parent.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object((self._cluster, self._members)))
        self._cluster = None
        self._members = {}
        self._joining = threading.Lock()

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        self._existing = set()  # a topic may have been deleted
        return _ERRORS.get(error_code(exc), StoreUnavailable)

    def _current(self) -> KafkaCluster:
        cluster = self._cluster
        if cluster is None:
            raise StoreUnavailable("the Kafka broker was closed")
        return cluster

    # ---------------------------------------------------------------- topics

    def _created_topic(self, queue: str) -> str:
        config = self._config
        topic = config.topic_of(queue)
        if topic not in self._existing:
            if queue in _LETTERS:
                self._current().create(topic, 1, config.topic_config | _LETTER_SETTINGS)
            elif self._current().create(topic, config.partitions, config.topic_config):
                with suppress(KafkaException):  # the queue is then listed once it has had a worker
                    self._current().commit(config.prefix + _INDEX_GROUP, [TopicPartition(topic, 0, 0)])
            self._existing.add(topic)
        return topic

    def _queues(self) -> Iterable[str]:
        # A cluster usually has other topics too.
        cluster = self._current()
        topics = {group.removesuffix(GROUP_SUFFIX) for group in cluster.groups() if group.endswith(GROUP_SUFFIX)}
        existing = [each for each in cluster.metadata().topics if each.startswith(self._config.topic_of(""))]
        index = cluster.commits(self._config.prefix + _INDEX_GROUP, [TopicPartition(each, 0) for each in existing])
        topics.update(each.topic for each in index if each.offset >= 0)
        topics.update(map(self._config.topic_of, self._configured_queues()))
        return [self._config.queue_of(each) for each in existing if each in topics]

    def _configured_queues(self) -> Iterable[str]:
        entities = self.options.get("entities")
        return entities().names() if entities else ()

    def notices(self) -> Sequence[str]:
        """Return the notices to log when a worker starts, with the settings of topics that can lose tasks."""
        with self._calling():
            risks = [risk for queue in self._configured_queues() for risk in self._risks(queue)]
        return [*super().notices(), *risks]

    def _risks(self, queue: str) -> Iterator[str]:
        topic = self._config.topic_of(queue)
        found = self._current().metadata().topics.get(topic)
        if found is None:
            return
        self._inspected.add(queue)
        replicas = min(len(each.replicas) for each in found.partitions.values())
        if replicas == 1:
            yield (
                f"Kafka topic {topic} has one replica, so the failure of one machine can lose tasks; use three servers "
                "and replication_factor 3"
            )
        try:
            settings = self._current().settings(topic)
        except KafkaException as exc:
            yield f"the settings of Kafka topic {topic} cannot be checked for the loss of tasks: {exc}"
            return
        for setting, fix in _risky_settings(settings, replicas):
            yield f"Kafka topic {topic} can lose tasks because of {setting}={settings[setting]}; {fix}"

    # ---------------------------------------------------------------- messages

    def _send(self, queue: str, messages: Sequence[QueueItem]) -> None:
        self._current().send(self._created_topic(queue), [each.data for each in messages])

    def _member(self, queue: str) -> Member:
        topic = self._created_topic(queue)
        with self._joining:
            if topic not in self._members:
                self._members[topic] = Member(
                    self._current(), topic, self._outages.leases_may_end, queue not in _LETTERS
                )
            return self._members[topic]

    def _receive(self, queue: str, limit: int, lease_s: float, wait_s: float) -> Sequence[Received]:
        member = self._member(queue)
        if queue in _LETTERS:
            return self._receive_alone(queue, limit, lease_s)
        if queue not in self._inspected:
            for risk in self._risks(queue):
                log.warning("%s", risk, extra={"action": "broker_notice"})
        self._gather_delayed(queue, set(member.scattered()))
        return member.receive(limit, lease_s, _is_delayed)

    def _gather_delayed(self, queue: str, positions: Collection[tuple[int, int]]) -> None:
        """Move delayed messages from between finished ones to the end of the topic, where they are consecutive."""
        if not positions:
            return
        with self._lock:
            held = [
                each for each in self._undelivered if each.source == queue and each.received.handle[:2] in positions
            ]
        self._hand_back_within(held, self._lease_s / 10)

    def _receive_alone(self, queue: str, limit: int, lease_s: float) -> Sequence[Received]:
        """Wait for all partitions of a queue. Return no records only if none are left."""
        member = self._member(queue)
        ends = self._bounds(self._config.topic_of(queue))
        deadline = time.monotonic() + _JOIN_S + self.timeout_s
        renew_at = time.monotonic() + self._lease_s / 3
        while time.monotonic() < deadline:
            fetched = member.owned()
            got = member.receive(limit, lease_s)
            if got or all(fetched.get(number, -1) >= offsets.stop for number, offsets in ends.items()):
                return got
            if time.monotonic() > renew_at:  # a worker revives messages on the thread that renews its leases
                renew_at = time.monotonic() + self._lease_s / 3
                self.extend([], self._lease_s)
            time.sleep(_POLL_S)
        member.leave()
        raise StoreUnavailable(f"another process is reading the Kafka queue {queue}; try again")

    def _renew(self, queue: str, handles: Sequence[Any], lease_s: float) -> Collection[Any]:
        return self._member(queue).renew(handles, lease_s)

    def _ack(self, queue: str, handles: Sequence[Any]) -> Collection[Any]:
        return self._member(queue).ack(handles)

    def _end_search(self, queue: str, kept: Sequence[Received]) -> None:
        # Kafka forgets the commits of an idle group after a week, so removed letters must really be deleted. It deletes
        # only from the start of a partition, so the others move to the end.
        topic = self._config.topic_of(queue)
        if topic not in self._members:
            return
        try:
            self._send(queue, [QueueItem(each.data) for each in kept])
            self._ack(queue, [each.handle for each in kept])
            for number, progress in self._current().progress(topic, self._current().partitions(topic)).items():
                self._current().delete_before(topic, number, progress.oldest)
        finally:
            self._member(queue).leave()

    # ---------------------------------------------------------------- administration

    def _bounds(self, topic: str) -> dict[int, range]:
        cluster = self._current()
        return {number: cluster.bounds(topic, number) for number in cluster.partitions(topic)}

    def _unfinished(self, topic: str) -> tuple[dict[int, list[int]], dict[int, list[int]], dict[int, range]]:
        """Return the offsets that are claimed, that have returned and that were never delivered, by partition."""
        cluster = self._current()
        bounds = self._bounds(topic)
        states = cluster.progress(topic, bounds) if bounds else {}
        holders = {each.holder for state in states.values() for each in state.unfinished.values()}
        reports = {holder: cluster.reports(topic, holder, bounds) for holder in holders}
        has_members = bool(holders) and cluster.has_members(topic)
        claimed: dict[int, list[int]] = {number: [] for number in bounds}
        returned: dict[int, list[int]] = {number: [] for number in bounds}
        for number, state in states.items():
            for offset, (_, holder) in state.unfinished.items():
                report = reports[holder].get(number) or Report()
                if offset in bounds[number] and offset not in report.finished:
                    is_held = has_members or (offset in report.held and report.until_at > time.time())
                    (claimed if is_held else returned)[number].append(offset)
        fresh = {number: range(max(states[number].next, each.start), each.stop) for number, each in bounds.items()}
        return claimed, returned, fresh

    def _count(self, queue: str) -> Depth:
        topic = self._config.topic_of(queue)
        claimed, returned, fresh = self._unfinished(topic)
        share = _COUNTED_MAX // max(1, len(fresh)) + 1
        sample = {number: [*claimed[number], *returned[number], *fresh[number][:share]] for number in fresh}
        delayed = Counter[bool]()
        held = {(number, offset) for number, offsets in claimed.items() for offset in offsets}
        for position, data in self._current().read(topic, {n: sorted(each) for n, each in sample.items()}).items():
            delayed[position in held] += _is_delayed(data)
        waiting = sum(map(len, itertools.chain(returned.values(), fresh.values())))
        return Depth(queue, waiting - delayed[False], delayed=sum(delayed.values()), claimed=len(held) - delayed[True])

    def _peek(self, queue: str, limit: int) -> Sequence[bytes]:
        topic = self._config.topic_of(queue)
        _, returned, fresh = self._unfinished(topic)
        count = max(limit, _COUNTED_MAX)
        found = self._current().read(topic, {number: [*returned[number], *fresh[number][:count]] for number in fresh})
        values = [found[position] for position in sorted(found, key=lambda position: position[1])]
        if queue in _LETTERS:
            return values
        return [data for data in values if not _is_delayed(data)][:limit]

    def _purge(self, queue: str) -> int:
        topic = self._config.topic_of(queue)
        if not self._current().partitions(topic):
            return 0
        is_member = topic in self._members and self._members[topic].is_subscribed
        if not is_member and self._current().has_members(topic):
            raise StoreRejected(f"Kafka cannot purge the queue {queue} while workers consume it; stop them first")
        count = 0
        try:
            while got := self._receive_alone(queue, 1000, self._lease_s):
                count += len(got) - len(self._ack(queue, [each.handle for each in got]))
        finally:
            self._member(queue).leave()
        return count


def _is_delayed(data: bytes) -> bool:
    return (decode_envelope(data, "").message.eta_at or 0.0) > time.time()


def _risky_settings(settings: Mapping[str, str], replicas: int) -> Iterator[tuple[str, str]]:
    """Yield the settings of a topic that can lose tasks, each with its fix."""
    if "compact" in settings["cleanup.policy"]:
        yield "cleanup.policy", "tasks have no key, so set it to delete"
    if 0 <= int(settings["retention.ms"]) < _RETENTION_MS_MIN:
        yield "retention.ms", "older tasks are deleted even if they have not run, so set it to a week or more"
    if int(settings["retention.bytes"]) >= 0:
        yield "retention.bytes", "the oldest tasks of a longer backlog are deleted, so set it to -1"
    if replicas > 1 and int(settings["min.insync.replicas"]) == 1:
        yield "min.insync.replicas", "a single server may confirm a task, so set it to 2"
    if settings["unclean.leader.election.enable"] == "true":
        yield "unclean.leader.election.enable", "set it to false"
