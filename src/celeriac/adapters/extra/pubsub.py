"""The Google Pub/Sub broker: ``gcpubsub://projects/PROJECT``, on the gRPC clients of google-cloud-pubsub.

As in Celery, an exchange is a topic, a queue is a subscription whose filter selects its routing key, and the data of a
message is the JSON envelope. Pub/Sub drops a message that no subscription selects. A sender therefore reads the topic
and the key from the queue's subscription, which it creates if necessary.

The lease of a pulled message is its *ack deadline*, and an *ack id* identifies the claim. Setting the deadline to 0
returns the message to its subscription.
"""

from __future__ import annotations

import json
import logging
import math
import os
import re
import string
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from hashlib import sha256
from http import HTTPStatus
from typing import Any, NamedTuple

import grpc  # pyright: ignore[reportMissingImports, reportMissingModuleSource]
from google.api_core import exceptions, gapic_v1  # pyright: ignore[reportMissingImports]
from google.auth.exceptions import DefaultCredentialsError  # pyright: ignore[reportMissingImports]
from google.pubsub_v1 import PublisherClient, PullRequest, SubscriberClient  # pyright: ignore[reportMissingImports]

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.message import Depth
from celeriac._core.model.stores.entities import Entities
from celeriac._core.model.stores.urls import mask_url, parse_url
from celeriac._core.runtime.batches import batched, batched_by_size
from celeriac._core.wire.envelope import decode_envelope
from celeriac.adapters.base.errors import CredentialsMissing, StoreMisconfigured, StoreUnavailable
from celeriac.adapters.base.options import parse_flag, parse_seconds_option
from celeriac.adapters.simple.dead_letters import DEAD_QUEUE, PARKED_QUEUE
from celeriac.adapters.simple.long_polls import LongPollBroker
from celeriac.adapters.simple.queues import QueueItem, Received, Traits, confirming, receive_in_batches
from celeriac.adapters.simple.stored_fields import error_of_status

log = logging.getLogger("celeriac.pubsub")

_BYTES_MAX = 9_000_000
"""The data in one request. The rest of the service's 10 MB is for the attributes of up to `_BATCH` messages."""
_BATCH = 1000
_DEADLINE_S_MIN = 10
_DEADLINE_S_MAX = 600
_RETENTION = timedelta(days=7)
_SUBSCRIPTION_CACHE_S = 60.0
_SKIPPING_S_MAX = 1.0
"""How long `_pull` goes on pulling while it gets messages that are for other queues."""
_TRAITS = Traits(
    "gcpubsub",
    "replicas",
    message_bytes_max=_BYTES_MAX,
    poll_s=1.0,
    depth_counts_all=False,
    prefetch_scale=10.0,
    has_passing_errors=True,
)
_CHANNEL_OPTIONS = (
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_reconnect_backoff_ms", 1000),  # the default of two minutes would prolong each outage
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.use_local_subchannel_pool", 1),
)
_LETTERS = frozenset({DEAD_QUEUE, PARKED_QUEUE})
_NOT_CONNECTED = re.compile(r"failed to connect to all addresses|DNS resolution failed|errors resolving")

_PUNCTUATION = str.maketrans(dict.fromkeys(string.punctuation, "_") | dict.fromkeys(".-", "-"))
_VALID_ID = re.compile(r"(?!goog)[A-Za-z][\w.~+%-]{2,254}", re.ASCII)
_STEM_CHARS_MAX = 200
_DIGEST_CHARS = 12
_FILTER = re.compile(r'\s*attributes\.routing_key\s*=\s*("(?:[^"\\]|\\["\\])*")\s*')

_ADDRESS = "celeriac_to"
"""The attribute with the ids of the topic and the subscription that a message is for.

All subscriptions with the same topic and routing key get a copy of the message, even if their queues have different
prefixes. A consumer discards a copy whose attribute names another subscription.
"""
_UNCOUNTED = (
    "Pub/Sub counts deliveries only under a dead-letter policy. Without that or a state_backend, a task that kills its "
    "whole worker is delivered again without limit"
)


class _Subscription(NamedTuple):
    """The subscription of a queue."""

    path: str
    topic: str
    routing_key: str
    description: Any
    """The service's `Subscription`."""
    read_at: float

    @property
    def address(self) -> str:
        return f"{_id_of(self.topic)} {_id_of(self.path)}"

    @property
    def counts_deliveries(self) -> bool:
        return bool(self.description.dead_letter_policy.dead_letter_topic)

    @property
    def is_countable(self) -> bool:
        """Whether a message can be pulled and returned without using up a delivery or starting a backoff."""
        return not self.counts_deliveries and "retry_policy" not in self.description


class _Handle(NamedTuple):
    ack_id: str
    counter: str
    """The key that counts the deliveries of the message in the state store, or an empty string."""


class PubSubBroker(LongPollBroker):
    """The subscriptions of a project, with Celery's names and transport options.

    Google's library finds the credentials. The option ``emulator_host`` or the variable ``PUBSUB_EMULATOR_HOST``
    selects an emulator, without TLS.
    """

    default_lease_s = 30.0

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        parsed = parse_url(url)
        project = parsed.path.strip("/")
        if parsed.host != "projects" or not project or "/" in project:
            raise StoreMisconfigured(f"broker_url: {mask_url(url)} names no project; write gcpubsub://projects/PROJECT")

        self._project = f"projects/{project}"
        self._emulator = options.get("emulator_host") or os.environ.get("PUBSUB_EMULATOR_HOST") or ""
        self._prefix = str(options.get("queue_name_prefix", "kombu-") or "")
        super().__init__(url, options, _TRAITS, f"gcpubsub://{self._emulator}/{project}/{self._prefix}")
        if self._lease_s + self._wait_s > _DEADLINE_S_MAX:
            raise StoreMisconfigured(
                f"worker_lease_s={self._lease_s:g} is more than Pub/Sub allows; use at most {_DEADLINE_S_MAX - self._wait_s}"
            )

        self._deadline_s = parse_seconds_option(options, ("ack_deadline_seconds",), self._lease_s)
        self._is_exactly_once = parse_flag("enable_exactly_once_delivery", options.get("enable_exactly_once_delivery"))
        # `_repeating` takes the place of the library's retries, which go on for minutes.
        self._limits = {"retry": None, "timeout": self.timeout_s}

        self._subscriptions: dict[str, _Subscription] = {}
        self._inspected: set[str] = set()
        """The queues whose `_risks` have been logged."""
        self._channel: Any = None
        self._publisher: Any = None
        self._subscriber: Any = None

    def _connect(self) -> None:
        subscriber_transport = SubscriberClient.get_transport_class("grpc")
        if self._emulator:
            self._channel = grpc.insecure_channel(self._emulator, _CHANNEL_OPTIONS)
        else:
            self._channel = subscriber_transport.create_channel(options=_CHANNEL_OPTIONS)
        self._subscriber = SubscriberClient(transport=subscriber_transport(channel=self._channel))
        self._publisher = PublisherClient(transport=PublisherClient.get_transport_class("grpc")(channel=self._channel))
        self._subscriptions = {}
        self._find(DEAD_QUEUE)  # only tests the connection and the credentials

    def _disconnect(self) -> None:
        self._channel.close()

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        if isinstance(exc, exceptions.NotFound) and self._subscriptions:
            self._subscriptions = {}  # one was deleted, so the retry creates it
            return StoreUnavailable
        if isinstance(exc, DefaultCredentialsError):
            return CredentialsMissing
        if isinstance(exc, exceptions.GoogleAPICallError):
            return error_of_status(getattr(exc, "code", None))
        return StoreUnavailable

    def _was_not_sent(self, exc: BaseException) -> bool:
        if isinstance(exc, exceptions.ServiceUnavailable):
            return bool(_NOT_CONNECTED.search(str(exc)))
        return getattr(exc, "code", None) in (HTTPStatus.NOT_FOUND, HTTPStatus.TOO_MANY_REQUESTS)

    def notices(self) -> Sequence[str]:
        """Return the notices to log when a worker starts."""
        return super().notices() if self.state.has_store else [*super().notices(), _UNCOUNTED]

    # ---------------------------------------------------------------- subscriptions

    def _path(self, queue: str) -> str:
        name = queue if queue.startswith(self._prefix) else self._prefix + queue
        return f"{self._project}/subscriptions/{_valid_id(name.translate(_PUNCTUATION))}"

    def _find(self, queue: str) -> _Subscription | None:
        """Return the subscription of a queue, or None if it does not exist."""
        known = self._subscriptions.get(queue)
        if known is not None and time.monotonic() < known.read_at + _SUBSCRIPTION_CACHE_S:
            return known
        try:
            found = self._subscriber.get_subscription(subscription=self._path(queue), **self._limits)
        except exceptions.NotFound:
            return None
        known = _Subscription(found.name, found.topic, _routing_key(found, queue), found, time.monotonic())
        self._subscriptions[queue] = known
        return known

    def _subscription(self, queue: str) -> _Subscription:
        """Return the subscription of a queue, which is created if necessary."""
        found = self._find(queue)
        if found is None:
            self._create(queue)
            found = self._find(queue)
        if found is None:
            raise StoreUnavailable(f"{self._path(queue)} was created, but cannot be found yet")
        return found

    def _create(self, queue: str) -> None:
        exchange, routing_key = self._binding(queue)
        topic = f"{self._project}/topics/{_valid_id(exchange)}"
        request = {
            "name": self._path(queue),
            "topic": topic,
            "filter": f"attributes.routing_key={json.dumps(routing_key, ensure_ascii=False)}",
            "ack_deadline_seconds": max(_DEADLINE_S_MIN, _whole_seconds(self._deadline_s)),
            "message_retention_duration": _RETENTION,
            "expiration_policy": {},  # never; by default, an idle subscription is deleted with its messages
            "enable_exactly_once_delivery": self._is_exactly_once,
        }

        with suppress(exceptions.AlreadyExists):
            try:
                self._subscriber.create_subscription(request=request, **self._limits)
            except exceptions.NotFound:
                with suppress(exceptions.AlreadyExists):
                    self._publisher.create_topic(name=topic, **self._limits)
                self._subscriber.create_subscription(request=request, **self._limits)

    def _binding(self, queue: str) -> tuple[str, str]:
        """Return the exchange and the routing key for a new subscription."""
        if queue in _LETTERS:
            return _id_of(self._path(queue)), queue
        entities: Entities = self.options.get("entities", Entities)()
        if not entities.knows(queue):
            return queue, queue
        declared = entities.queue(queue)
        bound_key = next((key for _, key, _ in declared.all_bindings), "")
        return declared.main_exchange.name or queue, declared.routing_key or bound_key or queue

    def _risks(self, queue: str) -> Iterator[str]:
        """Yield the ways in which the settings of a queue's subscription can lose or repeat tasks."""
        subscription = self._subscription(queue)
        name = _id_of(subscription.path)
        found = subscription.description

        if subscription.routing_key != queue:
            yield (
                f"{name} selects the routing key {subscription.routing_key!r}, so Pub/Sub drops the tasks that Celery sends "
                f"to the queue {queue!r}; while Celery runs too, use a queue whose routing key is its name"
            )
        if ttl := found.expiration_policy.ttl:
            yield f"Pub/Sub deletes {name} and its tasks after {ttl} without a worker; set its expiration to never"
        if found.message_retention_duration < _RETENTION:
            retention = found.message_retention_duration
            yield f"Pub/Sub deletes the tasks in {name} after {retention}, even if they have not run; raise its retention"
        if not subscription.is_countable:
            yield f"{name} has a dead-letter or retry policy, so its tasks cannot be counted and it is shown as empty"

        with suppress(exceptions.PermissionDenied, exceptions.NotFound):
            for path in self._publisher.list_topic_subscriptions(topic=found.topic, **self._limits):
                if path == found.name:
                    continue
                if self._subscriber.get_subscription(subscription=path, **self._limits).filter == found.filter:
                    yield (
                        f"{name} and {_id_of(path)} have the same topic and filter, so both get each task that Celery "
                        "sends or runs; give each queue its own exchange or routing key"
                    )

    def _queues(self) -> Iterable[str]:
        known = {each.path: queue for queue, each in list(self._subscriptions.items())}
        start = f"{self._project}/subscriptions/{self._prefix.translate(_PUNCTUATION)}"
        found = self._subscriber.list_subscriptions(project=self._project, **self._limits)
        paths = [str(each.name) for each in found if each.name.startswith(start) and _FILTER.fullmatch(each.filter)]
        return [known.get(path, path.removeprefix(start)) for path in paths]

    def _listed_name(self, queue: str) -> str:
        return _id_of(self._path(queue)).removeprefix(self._prefix.translate(_PUNCTUATION))

    # ---------------------------------------------------------------- messages

    def _send(self, queue: str, messages: list[QueueItem]) -> None:
        subscription = self._subscription(queue)
        attributes = {"routing_key": subscription.routing_key, _ADDRESS: subscription.address}
        for batch in confirming(messages, batched_by_size(messages, _BATCH, _BYTES_MAX, lambda each: len(each.data))):
            stored = [{"data": each.data, "attributes": attributes} for each in batch]
            self._publisher.publish(topic=subscription.topic, messages=stored, **self._limits)

    def _receive(self, queue: str, limit: int, lease_s: float, wait_s: float) -> Sequence[Received]:
        if queue in self._long_polls:
            # A thread of the base class is already waiting for a message of this queue.
            return ()
        if queue not in self._inspected and queue not in _LETTERS:
            for risk in self._risks(queue):
                log.warning("%s", risk, extra={"action": "broker_notice"})
            self._inspected.add(queue)
        return receive_in_batches(lambda count: self._claim(queue, count, lease_s), limit, _BATCH, lease_s)

    def _receive_waiting(self, queue: str, lease_s: float, wait_s: int) -> Sequence[Received]:
        return self._claim(queue, 1, lease_s, wait_s)

    def _claim(self, queue: str, limit: int, lease_s: float, wait_s: int = 0) -> list[Received]:
        """Pull messages, set their leases, and give each the number of its deliveries.

        Pub/Sub counts deliveries only under a dead-letter policy. Without one, those of task queues are counted in the
        state store, if there is one.
        """
        subscription = self._subscription(queue)
        pulled = self._pull(subscription, limit, wait_s)
        # A pulled message has the subscription's default deadline, so the lease is set by a second request.
        lost = self._set_deadline(queue, [each.ack_id for each in pulled], lease_s)
        pulled = [each for each in pulled if each.ack_id not in lost]
        if not pulled or self._store is None or subscription.counts_deliveries or queue in _LETTERS:
            return [
                Received(_Handle(each.ack_id, ""), each.message.data, each.delivery_attempt or 1) for each in pulled
            ]

        keys = [
            self._store.key("deliveries", f"{_id_of(subscription.path)}:{each.message.message_id}") for each in pulled
        ]
        keep_s = _RETENTION.total_seconds()
        with self._store.session() as kv:
            are_first = kv.add_many([(key, b"1") for key in keys], keep_s)
            counts = [1 if is_first else kv.incr(key, 1, keep_s) for key, is_first in zip(keys, are_first, strict=True)]

        return [
            Received(_Handle(each.ack_id, key), each.message.data, count)
            for each, key, count in zip(pulled, keys, counts, strict=True)
        ]

    def _pull(self, subscription: _Subscription, limit: int, wait_s: int = 0) -> list[Any]:
        """Return up to `limit` of the service's `ReceivedMessage`, and discard those that are for other queues."""
        # The client's own method warns that `return_immediately` is deprecated. But without it, the only way to leave
        # an empty queue is to cancel the request, which would hide the messages that are on their way.
        pull = gapic_v1.method.wrap_method(self._subscriber.transport.pull)
        routing = gapic_v1.routing_header.to_grpc_metadata([("subscription", subscription.path)])

        found: list[Any] = []
        until = time.monotonic() + _SKIPPING_S_MAX
        while True:
            request = PullRequest(
                subscription=subscription.path, max_messages=limit - len(found), return_immediately=not wait_s
            )
            try:
                pulled = pull(request, timeout=wait_s or self.timeout_s, metadata=[routing]).received_messages
            except exceptions.DeadlineExceeded:
                if not wait_s:
                    raise
                return found

            others = {each.ack_id for each in pulled if _is_for_another(each.message, subscription)}
            found += [each for each in pulled if each.ack_id not in others]
            self._for_ack_ids(self._subscriber.acknowledge, subscription.path, list(others))
            if not others or wait_s or time.monotonic() > until:
                return found

    def _ack(self, queue: str, handles: Sequence[Any]) -> Collection[Any]:
        lost = self._for_ack_ids(self._subscriber.acknowledge, self._path(queue), [each.ack_id for each in handles])
        counters = [each.counter for each in handles if each.counter and each.ack_id not in lost]
        if counters and self._store is not None:
            with suppress(StoreUnavailable), self._store.session() as kv:  # the keys also expire
                kv.delete_many(counters)
        return [each for each in handles if each.ack_id in lost]

    def _renew(self, queue: str, handles: Sequence[Any], lease_s: float) -> Collection[Any]:
        lost = self._set_deadline(queue, [each.ack_id for each in handles], lease_s)
        return [each for each in handles if each.ack_id in lost]

    def _set_deadline(self, queue: str, ack_ids: Sequence[str], lease_s: float) -> set[str]:
        method = self._subscriber.modify_ack_deadline
        return self._for_ack_ids(method, self._path(queue), ack_ids, ack_deadline_seconds=_whole_seconds(lease_s))

    def _for_ack_ids(self, method: Any, path: str, ack_ids: Sequence[str], **fields: int) -> set[str]:
        """Call a method of the subscriber, and return the ids that it refuses. Only exactly-once delivery refuses any."""
        lost: set[str] = set()
        for batch in batched(ack_ids, _BATCH):
            try:
                method(request={"subscription": path, "ack_ids": batch, **fields}, **self._limits)
            except exceptions.InvalidArgument as exc:
                failures = dict(exc.metadata or {})
                if not failures:
                    raise
                if any(reason.startswith("TRANSIENT") for reason in failures.values()):
                    raise StoreUnavailable(f"Pub/Sub failed on a message of {_id_of(path)}: {exc}") from exc
                lost.update(failures)
        return lost

    def _count(self, queue: str) -> Depth:
        """Count by pulling one batch and returning it. The service's own count is a metric that is minutes old."""
        subscription = self._find(queue)
        if subscription is None or not subscription.is_countable:
            return Depth(queue)
        pulled = self._pull(subscription, _BATCH)
        if not pulled and queue in _LETTERS:
            # A pull that does not wait may miss messages, and the letters are searched only if some are counted.
            pulled = self._pull(subscription, _BATCH, wait_s=1)
        self._set_deadline(queue, [each.ack_id for each in pulled], 0.0)
        now = time.time()
        ready = sum((decode_envelope(each.message.data, queue).message.eta_at or 0.0) <= now for each in pulled)
        return Depth(queue, ready, is_estimate=len(pulled) == _BATCH)


def _routing_key(subscription: Any, queue: str) -> str:
    """Return the routing key that a subscription selects. Raises StoreMisconfigured if it is unknown."""
    if not subscription.filter:
        return queue
    found = _FILTER.fullmatch(subscription.filter)
    if found is None:
        raise StoreMisconfigured(
            f"{subscription.name} has the filter {subscription.filter!r}, which may drop tasks; delete the "
            "subscription, or use another queue or queue_name_prefix"
        )
    return str(json.loads(found[1]))


def _is_for_another(message: Any, subscription: _Subscription) -> bool:
    """Return whether a message was sent to another subscription of the same topic.

    A message that a dead-letter policy has forwarded names another topic, and must be kept.
    """
    address = message.attributes.get(_ADDRESS, "")
    return bool(address != subscription.address and address.startswith(f"{_id_of(subscription.topic)} "))


def _id_of(path: str) -> str:
    """Return the last part of a path such as ``projects/shop/subscriptions/kombu-mail``."""
    return path.rpartition("/")[2]


def _valid_id(name: str) -> str:
    """Return `name`, or a similar one with a digest if the service would refuse it."""
    if _VALID_ID.fullmatch(name):
        return name
    stem = re.sub(r"[^A-Za-z0-9_-]", "_", name)[:_STEM_CHARS_MAX]
    similar = f"{stem}-{sha256(name.encode(errors='replace')).hexdigest()[:_DIGEST_CHARS]}"
    return similar if _VALID_ID.fullmatch(similar) else f"queue-{similar}"


def _whole_seconds(deadline_s: float) -> int:
    return min(math.ceil(deadline_s), _DEADLINE_S_MAX)
