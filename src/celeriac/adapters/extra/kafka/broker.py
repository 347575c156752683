"""The Kafka broker: ``confluentkafka://user:password@host:9092``, on confluent-kafka.

As in Celery, a queue is a topic, a record's value is the JSON envelope, and workers join ``QUEUE-consumer-group``.

Kafka does not acknowledge single records, so the owner of a partition commits its progress instead
(`celeriac.adapters.extra.kafka.progress`). This process has one `Member` for each topic that it consumes.

A long countdown is moved to the queue's delay topic, whose name ends with `DELAYED_SUFFIX`
(`celeriac.adapters.extra.kafka.delays`). The methods below treat that topic as a further queue, with the same suffix.
Dead letters and parked messages are in two more topics.
"""

from __future__ import annotations

import random
import threading
import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from confluent_kafka import KafkaError, KafkaException, TopicPartition  # pyright: ignore[reportMissingImports]

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.message import Depth, Receipt
from celeriac._core.model.stores.requirements import BrokerUsage, Requirements, Resource
from celeriac._core.system.interpreter import never_free
from celeriac._core.wire.envelope import decode_envelope
from celeriac.adapters.base.errors import QueueDenied, StoreMisconfigured, StoreRejected, StoreUnavailable
from celeriac.adapters.extra.kafka.cluster import KafkaCluster, error_code, log
from celeriac.adapters.extra.kafka.config import DELAYED_SUFFIX, NO_EXPIRY, SIZE_SETTING, KafkaConfig
from celeriac.adapters.extra.kafka.delays import SHORT_DELAY_S, DelayTopics
from celeriac.adapters.extra.kafka.member import FAILURES, Member, RecordHandle
from celeriac.adapters.extra.kafka.progress import PartitionState, Report
from celeriac.adapters.extra.kafka.rights import needed_topics, requirements_of
from celeriac.adapters.simple.broker import SimpleBroker
from celeriac.adapters.simple.dead_letters import DEAD_QUEUE, PARKED_QUEUE
from celeriac.adapters.simple.queues import QueueItem, Received, Traits
from celeriac.adapters.simple.unacked import UnackedMessage

_LETTERS = (DEAD_QUEUE, PARKED_QUEUE)
_CHECKS_AT_ONCE = 8
"""Checking a group takes a connection of its own."""
_DENIED_S = 5.0
"""The time after which the server is asked again about a topic that could not be consumed."""
_RECORD_OVERHEAD_BYTES = 1024
_JOIN_S = 10.0
"""By default, a server makes the first member of a group wait for 3 s, and waits 6 s or more for a dead one."""
_POLL_S = 0.02
_COUNTED_MAX = 1000
"""The number of messages of a queue that are read to see whether they are delayed."""
_DELAYS_COUNTED_MAX = 20_000
"""The same for a delay topic that no worker has read."""
_DELAYS_POLL_S = 0.2
_GATHERED_MAX = 2000
_RECORD_S = 5.0
"""The least time between two copies of the commits to the state store."""
_RECORD_S_MAX = 3.0
"""The time allowed for making those copies at a stop."""
_OFFSETS_EXPIRE = (
    "Kafka forgets which tasks have run when a queue has no worker for offsets.retention.minutes, by default a week, "
    "and those that its topic retains then run again; set state_backend, which keeps a copy"
)
_RETENTION_MS_MIN = 7 * 86_400_000
_ERRORS: dict[int | None, type[CeleriacError]] = {
    **dict.fromkeys(
        (
            KafkaError._INVALID_ARG,  # noqa: SLF001 - the driver marks its own codes with an underscore
            KafkaError.CLUSTER_AUTHORIZATION_FAILED,
            KafkaError.INVALID_SESSION_TIMEOUT,
            KafkaError.INCONSISTENT_GROUP_PROTOCOL,
            KafkaError.POLICY_VIOLATION,
        ),
        StoreMisconfigured,
    ),
    KafkaError.TOPIC_EXCEPTION: StoreRejected,
}


class KafkaBroker(SimpleBroker):
    """Queues as Kafka topics. docs/stores/other-systems.md lists the transport options."""

    takes_several_urls = True
    handles_tls_options = True
    _cluster: KafkaCluster | None = None
    _cluster_id = ""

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
        """By topic, this process's member of the topic's consumer group."""
        self._joining = threading.Lock()
        self._existing: set[str] = set()
        """The topics that are known to exist."""
        self._inspected: set[str] = set()
        """The queues whose topics have been checked for settings that can lose tasks."""
        self._delays = DelayTopics(self._current)
        self._delays_poll_at: dict[str, float] = {}
        """By queue, the monotonic time from which its delay topic is read again."""
        self._record_at = 0.0
        """The monotonic time from which `extend` calls `_record_progress` again."""
        self._purging: set[str] = set()
        """The queues that this process is purging."""
        self._consumable: set[str] = set()
        """The topics for which the user's rights to consume have been confirmed."""
        self._denials: dict[str, tuple[str, float]] = {}
        """By topic, why it cannot be consumed, and the monotonic time until which that is assumed."""

    # ---------------------------------------------------------------- the connection

    def _connect(self) -> None:
        self._cluster = KafkaCluster(self._config, self.timeout_s, self._store)
        self._cluster_id = self._cluster.metadata().cluster_id or self._config.servers

    def default_identity(self) -> str:
        """Name the cluster by its id, because the bootstrap servers differ between processes and over time."""
        if not self._cluster_id:
            raise StoreUnavailable("the Kafka broker has not connected yet")
        return f"kafka://{self._cluster_id}/{self._config.prefix}"

    def _disconnect(self) -> None:
        self._record_progress()
        with self._joining:
            clients = [*self._members.values(), self._cluster]
            self._members = {}
            self._cluster = None
        for client in filter(None, clients):
            client.close()

    def _after_fork(self) -> None:
        super()._after_fork()
        # Freeing a client would wait for its threads, which exist only in the parent.
        never_free((self._cluster, self._members))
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
        """Return the topic of a queue, which is created if necessary."""
        config = self._config
        topic = config.topic_of(queue)
        if topic not in self._existing:
            if queue in _LETTERS:
                self._current().create(topic, 1, config.topic_config | self._size_settings() | NO_EXPIRY)
            elif queue.endswith(DELAYED_SUFFIX):
                self._delays.create(topic.removesuffix(DELAYED_SUFFIX))
            elif self._current().create(topic, config.partitions, config.topic_config):
                # A commit creates a group without members, by which `_queues` recognizes the topic as a queue.
                with suppress(KafkaException, QueueDenied):  # the queue is then listed once it has had a worker
                    self._current().commit(config.listing_group_of(topic), [TopicPartition(topic, 0, 0)])
            self._existing.add(topic)
        return topic

    def _size_settings(self) -> dict[str, str]:
        """Return the settings with which a topic accepts the messages of all known queues."""
        cluster = self._current()
        topics = {*self._members, *map(self._config.topic_of, self._configured_queues())}
        limits: list[int] = []
        for topic in topics.intersection(cluster.metadata().topics):
            try:
                limits.append(int(cluster.settings(topic)[SIZE_SETTING]))
            except (KafkaException, QueueDenied):
                limits.append(self._config.message_bytes_max)
        return {SIZE_SETTING: str(max(limits))} if limits else {}

    def _queues(self) -> Iterable[str]:
        # A cluster usually has other topics too. A topic is a queue if the app declares it, or if its groups show that.
        cluster = self._current()
        config = self._config
        groups = cluster.groups()
        configured = set(map(config.topic_of, self._configured_queues()))
        existing = [each for each in cluster.metadata().topics if each.startswith(config.topic_of(""))]
        return [config.queue_of(each) for each in existing if each in configured or config.is_queue(each, groups)]

    def _configured_queues(self) -> Iterable[str]:
        entities = self.options.get("entities")
        return entities().names() if entities else ()

    def notices(self) -> Sequence[str]:
        """Return the notices to log when a worker starts, with missing rights and settings that can lose tasks."""
        with self._calling():
            queues = [queue + suffix for queue in self._configured_queues() for suffix in ("", DELAYED_SUFFIX)]
            risks = [risk for queue in queues for risk in self._risks(queue)]
            risks += [*self._missing_rights(), *self._small_topics()]
        if self._store is None:
            risks.append(_OFFSETS_EXPIRE)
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
        except (KafkaException, QueueDenied) as exc:
            yield f"the settings of Kafka topic {topic} cannot be checked for the loss of tasks: {exc}"
            return
        for setting, fix in _risky_settings(settings, replicas, holds_delays=queue.endswith(DELAYED_SUFFIX)):
            yield f"Kafka topic {topic} can lose tasks because of {setting}={settings[setting]}; {fix}"

    def _small_topics(self) -> Iterator[str]:
        cluster = self._current()
        for topic in filter(cluster.partitions, map(self._config.topic_of, _LETTERS)):
            with suppress(KafkaException, QueueDenied):  # a missing right has its own notice
                limit = int(cluster.settings(topic)[SIZE_SETTING])
                needed = int(self._size_settings().get(SIZE_SETTING, 0))
                if limit < needed:
                    yield f"Kafka topic {topic} cannot hold the largest tasks of the queues; set {SIZE_SETTING} to {needed}"

    # ---------------------------------------------------------------- rights

    def requirements(self, usage: BrokerUsage) -> Requirements:
        """Return the topics and groups of an app, with the commands that create them and grant their rights."""
        return requirements_of(self._config, self._needed_topics(usage.queues))

    def check_rights(self, queue: str, *, sends: bool = False) -> None:
        """Raise QueueDenied unless the user may consume a queue and, with `sends`, send to it."""
        topic = self._config.topic_of(queue)
        rights = ("Read", "Write") if sends else ("Read",)
        with self._calling():
            self._check_topic(topic, rights, exists=bool(self._current().partitions(topic)))

    def _check_visible(self, queue: str) -> None:
        self._current().require(self._config.topic_of(queue), "Read")

    def _check_topic(self, topic: str, rights: Sequence[str], exists: bool) -> None:
        cluster = self._current()
        cluster.require(topic, *rights)
        if not exists:
            cluster.require_creation(topic)
        cluster.require_groups(topic)

    def _needed_topics(self, queues: Iterable[str]) -> list[Resource]:
        return needed_topics(self._config, [source for queue in queues for source in self._sources(queue)])

    def _missing_rights(self) -> list[str]:
        existing = self._current().metadata().topics

        def notice_of(topic: Resource) -> str | None:
            try:
                self._check_topic(topic.name, topic.rights, exists=topic.name in existing)
            except QueueDenied as exc:
                return f"a right for {topic.purpose} is missing: {exc}"
            return None

        with ThreadPoolExecutor(_CHECKS_AT_ONCE) as threads:
            return list(filter(None, threads.map(notice_of, self._needed_topics(self._configured_queues()))))

    def _check_consuming(self, topic: str) -> None:
        """Raise QueueDenied unless the user may consume a topic.

        The driver's consumer reports only the first time that it is refused, so the rights are checked separately.
        """
        if topic not in self._consumable:
            self._check_topic(topic, ["Read"], exists=True)
            self._consumable.add(topic)

    @contextmanager
    def _consuming(self, queue: str) -> Iterator[Member]:
        """Yield the member of a queue. Raises QueueDenied, and repeats that for a while without asking the server."""
        topic = self._config.topic_of(queue)
        reason, until = self._denials.get(topic, ("", 0.0))
        if time.monotonic() < until:
            raise QueueDenied(reason)
        try:
            with self._current().needing(topic, "Read"):
                self._check_consuming(self._created_topic(queue))
                yield self._member(queue)
        except QueueDenied as exc:
            self._consumable.discard(topic)
            self._denials[topic] = (str(exc), time.monotonic() + _DENIED_S)
            raise

    # ---------------------------------------------------------------- messages

    def _send(self, queue: str, messages: list[QueueItem]) -> None:
        topic = self._created_topic(queue)
        confirmed: set[bytes] = set()
        try:
            undelayed = self._delays.divert(topic, messages, confirmed)
            self._current().send(topic, [each.data for each in undelayed], confirmed)
        finally:
            messages[:] = [each for each in messages if each.data not in confirmed]

    def _member(self, queue: str) -> Member:
        topic = self._created_topic(queue)
        with self._joining:
            if topic not in self._members:
                self._members[topic] = Member(
                    self._current(), topic, partial(self._leases_may_end, queue), is_shared=queue not in _LETTERS
                )
            return self._members[topic]

    def _leases_may_end(self, queue: str) -> bool:
        # A purge waits to join the group, which makes its request slow. A slow request is otherwise taken for an
        # outage, during which no lease ends, and the purge would miss the records whose leases have ended.
        return queue in self._purging or self._outages.leases_may_end()

    def _receive(self, queue: str, limit: int, lease_s: float, wait_s: float) -> Sequence[Received]:
        if queue in _LETTERS:
            self._current().require(self._config.topic_of(queue), "Write", "Delete")  # or the search could not end
            return self._receive_alone(queue, limit, lease_s)
        # Only the first request may raise. After it, an error would lose the records that it has claimed.
        got = self._receive_shared(queue, limit, lease_s)
        got = self._move_countdowns(queue, got)
        if time.monotonic() >= self._delays_poll_at.get(queue, 0.0):
            got += self._receive_countdowns(queue, max(1, limit - len(got)), lease_s)
        return got

    def _receive_shared(self, queue: str, limit: int, lease_s: float) -> list[Received]:
        """Claim records from the partitions that this process has now, while other members may have the rest."""
        with self._consuming(queue) as member:
            if queue not in self._inspected:
                for risk in self._risks(queue):
                    log.warning("%s", risk, extra={"action": "broker_notice"})
            return member.receive(limit, lease_s, queue.removesuffix(DELAYED_SUFFIX))

    def _move_countdowns(self, queue: str, got: list[Received]) -> list[Received]:
        """Move the records with long countdowns to the delay topic, and return those that stay."""
        soon_at = time.time() + SHORT_DELAY_S
        delayed = [each for each in got if _due_at(each) > soon_at]
        if not delayed:
            return got

        topic = self._config.topic_of(queue)
        try:
            if not self._delays.store(topic, [(_due_at(each), each.data) for each in delayed]):
                return got
            self._ack(queue, [each.handle for each in delayed])
        except FAILURES as exc:
            self._delays.avoid(topic, exc)
            return got
        return [each for each in got if _due_at(each) <= soon_at]

    def _receive_countdowns(self, queue: str, limit: int, lease_s: float) -> list[Received]:
        """Claim records of the delay topic, if there is one. Its failures do not hold up the queue."""
        topic = self._config.topic_of(queue)
        got: list[Received] = []
        pause_s = _DELAYS_POLL_S
        try:
            if topic + DELAYED_SUFFIX in self._members or self._delays.exists(topic):
                got = self._receive_shared(queue + DELAYED_SUFFIX, limit, lease_s)
        except FAILURES as exc:
            pause_s = _DENIED_S
            self._delays.warn_once("the countdowns of Kafka topic %s wait until they can be read: %s", topic, exc)
        self._delays_poll_at[queue] = 0.0 if got else time.monotonic() + pause_s
        return got

    def _fill(self, queues: Sequence[str], limit: int, wait_s: float) -> bool:
        self._gather_delayed()
        return super()._fill(queues, limit, wait_s)

    def _requeue_undelivered(self, messages: Sequence[UnackedMessage]) -> None:
        super()._requeue_undelivered(messages)
        self._gather_delayed()

    def _gather_delayed(self) -> None:
        """Move delayed messages from between finished ones to the end of their topic, where they are consecutive.

        A commit lists the unfinished records as ranges of offsets, and has room for a limited number of ranges. Each
        delayed message that waits between finished ones takes a range of its own.
        """
        if not self._undelivered:
            return
        for topic, member in list(self._members.items()):
            if positions := set(member.scattered()[:_GATHERED_MAX]):
                with self._lock:
                    held = [each for each in self._undelivered if each.received.handle[:2] in positions]
                    held = [each for each in held if each.received.handle.topic == topic]
                    self._drop(held)
                super()._requeue_undelivered(sorted(held, key=lambda each: each.due_at))

    def _receive_alone(self, queue: str, limit: int, lease_s: float) -> Sequence[Received]:
        """Claim records for a purge or a search of letters, which must see all partitions of the topic.

        It returns no records only once this process has been assigned all partitions, and has read each to its end.
        """
        ends = self._current().bounds(self._config.topic_of(queue))
        deadline = time.monotonic() + _JOIN_S + self.timeout_s
        renew_at = time.monotonic() + self._lease_s / 3
        while time.monotonic() < deadline:
            with self._consuming(queue) as member:
                fetched = member.owned()
                got = member.receive(limit, lease_s)
            if got or all(fetched.get(number, -1) >= offsets.stop for number, offsets in ends.items()):
                return got

            if time.monotonic() > renew_at:  # a worker revives messages on the thread that renews its leases
                renew_at = time.monotonic() + self._lease_s / 3
                self.extend([], self._lease_s)
            time.sleep(_POLL_S)

        self._member(queue).leave()
        raise StoreUnavailable(f"another process is reading the Kafka queue {queue}; try again")

    def _renew(self, queue: str, handles: Sequence[Any], lease_s: float) -> Collection[Any]:
        lost: list[RecordHandle] = []
        for source, some in _by_source(queue, handles).items():
            try:
                with self._consuming(source) as member:
                    lost += member.renew(some, lease_s)
            except QueueDenied:
                if source == queue:
                    raise
                lost += some  # the countdowns stay in their topic, and the other leases must be renewed
        return lost

    def _ack(self, queue: str, handles: Sequence[Any]) -> Collection[Any]:
        lost: list[RecordHandle] = []
        for source, some in _by_source(queue, handles).items():
            with self._consuming(source) as member:
                lost += member.ack(some)
        return lost

    def extend(self, receipts: Sequence[Receipt], lease_s: float) -> Sequence[Receipt]:
        """Renew all leases of this process, and return those of `receipts` that are no longer held."""
        lost = super().extend(receipts, lease_s)
        if time.monotonic() >= self._record_at:
            self._record_progress(limit_s=lease_s / 10)
            self._record_at = time.monotonic() + _RECORD_S
        return lost

    def _record_progress(self, limit_s: float = _RECORD_S_MAX) -> None:
        """Copy changed commits to the state store, and delete finished records of delay topics, which never expire."""
        deadline = time.monotonic() + limit_s
        changed = [(topic, member) for topic, member in list(self._members.items()) if member.has_progressed]
        random.shuffle(changed)  # the time may not be enough for all
        for topic, member in changed:
            try:
                member.save_progress()
                if topic.endswith(DELAYED_SUFFIX):
                    self._current().delete_finished(topic)
            except FAILURES as exc:
                self._delays.warn_once("Kafka topic %s: finished tasks were not recorded or deleted: %s", topic, exc)
            if time.monotonic() > deadline:
                return

    def _end_search(self, queue: str, kept: Sequence[Received]) -> None:
        # Kafka forgets the commits of an idle group after a week, and a letter that was only acknowledged would then
        # appear again. So removed letters must really be deleted. Kafka deletes only from the start of a partition, so
        # the letters that stay are first copied to the end.
        topic = self._config.topic_of(queue)
        if topic not in self._members:
            return
        try:
            self._send(queue, [QueueItem(each.data) for each in kept])
            self._ack(queue, [each.handle for each in kept])
            self._current().delete_finished(topic)
        finally:
            self._member(queue).leave()

    # ---------------------------------------------------------------- administration

    def _bounds_and_progress(self, topic: str) -> tuple[dict[int, range], dict[int, PartitionState]]:
        """Return the offsets and the committed states of the partitions that have records."""
        cluster = self._current()
        bounds = cluster.bounds(topic)

        try:
            if not bounds:
                cluster.require(topic, "Read")  # a hidden queue must not look empty
            bounds = {number: offsets for number, offsets in bounds.items() if offsets}
            states = cluster.progress(topic, bounds)
        except QueueDenied as exc:
            if self._config.queue_of(topic) not in _LETTERS:
                raise
            if not bounds:
                self._delays.warn_once("any tasks in Kafka topic %s are left out: %s", topic, exc)
            # Every count of a queue also reads the letters, so a missing right on their group must not fail it. Removed
            # letters are really deleted, so all records that exist can be taken as waiting, without reading the
            # commits.
            states = {number: PartitionState(offsets.start) for number, offsets in bounds.items()}
        return bounds, states

    def _unfinished(self, topic: str) -> tuple[dict[int, list[int]], dict[int, list[int]], dict[int, range]]:
        """Return three maps of offsets by partition: claimed, with a claim that has ended, and never delivered."""
        cluster = self._current()
        bounds, states = self._bounds_and_progress(topic)
        claimants = {each.claimant for state in states.values() for each in state.unfinished.values()}
        reports = {claimant: cluster.reports(topic, claimant, bounds) for claimant in claimants}
        has_members = bool(claimants) and cluster.has_members(topic)

        # A record has returned if it is unfinished and its claim has ended. While the group has members, all
        # unfinished records count as claimed. Without members, the lease in the claimant's report decides.
        claimed: dict[int, list[int]] = {number: [] for number in bounds}
        returned: dict[int, list[int]] = {number: [] for number in bounds}
        for number, state in states.items():
            for offset, (_, claimant) in state.unfinished.items():
                report = reports[claimant].get(number) or Report()
                if offset in bounds[number] and offset not in report.finished:
                    is_held = has_members or (offset in report.held and report.until_at > time.time())
                    (claimed if is_held else returned)[number].append(offset)

        fresh = {number: range(max(states[number].next, each.start), each.stop) for number, each in bounds.items()}
        return claimed, returned, fresh

    def _with_delays(self, queue: str) -> list[str]:
        """Return a queue, and the queue of its countdowns if that has records and this user may read them."""
        topic = self._config.topic_of(queue + DELAYED_SUFFIX)
        try:
            if queue not in _LETTERS and any(self._current().bounds(topic).values()):
                self._check_consuming(topic)
                return [queue + DELAYED_SUFFIX, queue]
        except QueueDenied as exc:
            self._delays.warn_once("the countdowns in Kafka topic %s are left out: %s", topic, exc)
        return [queue]

    def _count(self, queue: str) -> Depth:
        counts = [self._count_topic(source) for source in self._with_delays(queue)]
        return Depth(
            queue,
            ready=sum(each.ready for each in counts),
            delayed=sum(each.delayed for each in counts),
            claimed=sum(each.claimed for each in counts),
            is_estimate=any(each.is_estimate for each in counts),
        )

    def _count_topic(self, queue: str) -> Depth:
        """Count the messages of one topic.

        The commits tell which records are unfinished, but only a record's content tells whether it is delayed. So the
        claimed and returned records are read, and a sample of those never delivered. The rest count as ready.
        """
        topic = self._config.topic_of(queue)
        claimed, returned, fresh = self._unfinished(topic)
        sample_size = _DELAYS_COUNTED_MAX if queue.endswith(DELAYED_SUFFIX) else _COUNTED_MAX
        share = sample_size // max(1, len(fresh)) + 1
        sample = {number: [*claimed[number], *returned[number], *fresh[number][:share]] for number in fresh}
        found = self._current().read(topic, {number: sorted(offsets) for number, offsets in sample.items()})

        held = {(number, offset) for number, offsets in claimed.items() for offset in offsets}
        # `delayed[True]` counts the delayed records that a worker holds, and `delayed[False]` those that nobody holds.
        delayed = Counter(position in held for position, data in found.items() if _is_delayed(data))

        # Not every offset has a task, because the markers of Kafka's transactions and aborted records have offsets too.
        # The unread part is assumed to have the same proportion of tasks as the sample.
        task_fraction = len(found) / max(1, sum(map(len, sample.values())))
        unread = sum(len(offsets[share:]) for offsets in fresh.values())
        waiting = len(found.keys() - held) + max(min(1, unread), round(unread * task_fraction))
        return Depth(
            queue,
            ready=waiting - delayed[False],
            delayed=delayed.total(),
            claimed=len(held) - delayed[True],
            is_estimate=unread > 0 and task_fraction < 1,
        )

    def _peek(self, queue: str, limit: int) -> Sequence[bytes]:
        return [data for source in self._with_delays(queue) for data in self._peek_topic(source, limit)]

    def _peek_topic(self, queue: str, limit: int) -> Sequence[bytes]:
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
            self._current().require(topic, "Read")
            return 0
        is_member = topic in self._members and self._members[topic].is_subscribed
        if not is_member and self._current().has_members(topic):
            raise StoreRejected(f"Kafka cannot purge the queue {queue} while workers consume it; stop them first")
        return sum(map(self._purge_topic, self._with_delays(queue)))

    def _purge_topic(self, queue: str) -> int:
        count = 0
        self._purging.add(queue)
        try:
            while got := self._receive_alone(queue, 1000, self._lease_s):
                count += len(got) - len(self._ack(queue, [each.handle for each in got]))
        finally:
            self._purging.discard(queue)
            self._member(queue).leave()
        if held := self._count_topic(queue).delayed:
            log.warning("%d countdowns in %s are still held by a worker; purge again after worker_lease_s", held, queue)
        return count


def _by_source(queue: str, handles: Iterable[RecordHandle]) -> dict[str, list[RecordHandle]]:
    """Divide handles between a queue and the queue of its countdowns."""
    delayed = queue.removesuffix(DELAYED_SUFFIX) + DELAYED_SUFFIX
    divided: dict[str, list[RecordHandle]] = {}
    for handle in handles:
        divided.setdefault(delayed if handle.topic.endswith(DELAYED_SUFFIX) else queue, []).append(handle)
    return divided


def _due_at(record: Received) -> float:
    assert record.envelope is not None
    return record.envelope.message.eta_at or 0.0


def _is_delayed(data: bytes) -> bool:
    return (decode_envelope(data, "").message.eta_at or 0.0) > time.time()


def _risky_settings(settings: Mapping[str, str], replicas: int, holds_delays: bool) -> Iterator[tuple[str, str]]:
    """Yield the settings of a topic that can lose tasks, each with its fix."""
    if "compact" in settings["cleanup.policy"]:
        yield "cleanup.policy", "tasks have no key, so set it to delete"
    if holds_delays and int(settings["retention.ms"]) >= 0:
        yield "retention.ms", "longer countdowns are deleted while no worker runs, so set it to -1"
    elif 0 <= int(settings["retention.ms"]) < _RETENTION_MS_MIN:
        yield "retention.ms", "older tasks are deleted even if they have not run, so set it to a week or more"
    if int(settings["retention.bytes"]) >= 0:
        yield "retention.bytes", "the oldest tasks of a longer backlog are deleted, so set it to -1"
    if replicas > 1 and int(settings["min.insync.replicas"]) == 1:
        yield "min.insync.replicas", "a single server may confirm a task, so set it to 2"
    if settings["unclean.leader.election.enable"] == "true":
        yield "unclean.leader.election.enable", "set it to false"
