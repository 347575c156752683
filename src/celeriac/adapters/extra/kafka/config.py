"""Celery's URL and transport options for Kafka, as settings of librdkafka and names of topics."""

from __future__ import annotations

import re
from collections.abc import Container, Mapping
from typing import Any, NamedTuple

from celeriac._core.model.stores.urls import netloc, parse_urls
from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.base.options import parse_flag, parse_seconds_option, refuse_tls_options
from celeriac.adapters.extra.kafka.progress import METADATA_CHARS_MAX

DELAYED_SUFFIX = ".celeriac-delayed"
"""Ends the name of the second topic of a queue, in which its messages with long delays wait."""
SIZE_SETTING = "max.message.bytes"
NO_EXPIRY = {"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1"}
"""The settings of the topics from which Celeriac deletes records itself."""
_GROUP_SUFFIX = "-consumer-group"
_REQUEST_BYTES_MAX = 100_000_000
"""About the largest request that a server accepts by default."""
_PARTITIONS = 12
_SESSION_S_MIN = 6.0
"""The shortest session that a server allows by default."""
_NOT_IN_TOPICS = re.compile(r"[^A-Za-z0-9._-]")
_ESCAPED = re.compile(r"_x([0-9A-F]{2,6})_")

_REQUIRED: dict[str, tuple[str, ...]] = {
    "acks": ("all", "-1"),
    "request.required.acks": ("all", "-1"),
    # With several requests in flight, a send to a new topic was confirmed but not stored.
    "max.in.flight": ("1",),
    "max.in.flight.requests.per.connection": ("1",),
    "delivery.report.only.error": ("false",),
    "enable.auto.commit": ("false",),
    "enable.partition.eof": ("true",),
    "auto.offset.reset": ("earliest", "smallest", "beginning"),
    "group.protocol": ("classic",),
    "partition.assignment.strategy": ("range,roundrobin", "roundrobin,range", "range", "roundrobin"),
}
"""The settings on which it depends that no task is lost, with their allowed values."""


class CommitLimits(NamedTuple):
    """What a server allows in the commits of one partition."""

    chars_max: int = METADATA_CHARS_MAX
    """The length of the metadata."""
    spans_max: int = 200
    """The spans of unfinished records at which some are moved. It is well below the number that fits."""
    interval_s: float = 0.0
    """The least time between two commits."""


EVENT_HUBS_LIMITS = CommitLimits(chars_max=1024, spans_max=50, interval_s=0.25)
_EVENT_HUBS = re.compile(r"\.servicebus\.(windows\.net|usgovcloudapi\.net|chinacloudapi\.cn)(:|,|$)")


class KafkaConfig:
    """The validated options of a Kafka broker. The constructor raises StoreMisconfigured."""

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        refuse_tls_options(url, options, "Kafka", "set security_protocol, and ssl.ca.location in kafka_common_config")
        urls = parse_urls(url)
        self.prefix = str(options.get("queue_name_prefix") or "")
        self.partitions = _parse_count(options, "num_partitions") or _PARTITIONS
        self.replicas = _parse_count(options, "replication_factor")
        self.uses_delay_topics = parse_flag("delay_topics", options.get("delay_topics", True))
        self.topic_config = {name: _text(value) for name, value in _parse_settings(options, "topic_config").items()}

        self._given = {
            "common": _parse_settings(options, "kafka_common_config"),
            "admin": _parse_settings(options, "kafka_admin_config"),
            "producer": _parse_settings(options, "kafka_producer_config"),
            "consumer": _parse_settings(options, "kafka_consumer_config"),
        }

        self._common: dict[str, Any] = {
            "bootstrap.servers": ",".join(sorted(netloc(each.host or "localhost", each.port or 9092) for each in urls)),
            "security.protocol": options.get("security_protocol") or "plaintext",
            "log_level": 0,  # failures are raised instead
            "reconnect.backoff.max.ms": 1000,
            "topic.metadata.refresh.interval.ms": 10_000,
        }
        if urls[0].user:
            self._common["sasl.username"] = urls[0].user
            self._common["sasl.password"] = urls[0].password or ""
        if options.get("sasl_mechanism"):
            self._common["sasl.mechanism"] = options["sasl_mechanism"]
        self._common |= self._given["common"]

        if urls[0].user and not self._common["security.protocol"].lower().startswith("sasl"):
            raise StoreMisconfigured(
                "the user in broker_url needs the transport option security_protocol: SASL_SSL or SASL_PLAINTEXT"
            )

        self.servers: str = self._common["bootstrap.servers"]
        self.commit_limits = EVENT_HUBS_LIMITS if _EVENT_HUBS.search(self.servers) else CommitLimits()
        self.user: str | None = self._common.get("sasl.username")
        self.message_bytes_max = int(self._merged("producer", {}).get("message.max.bytes", 1_000_000))
        self._session_s = max(_SESSION_S_MIN, parse_seconds_option(options, ("lease_s",), _SESSION_S_MIN))

    def _merged(self, role: str, defaults: Mapping[str, Any]) -> dict[str, Any]:
        return {**defaults, **self._common, **self._given[role]}

    def admin(self) -> dict[str, Any]:
        """Return the settings of the administration client, whose questions about a topic must not create it."""
        return self._merged("admin", {}) | {"allow.auto.create.topics": False}

    def producer(self, timeout_s: float) -> dict[str, Any]:
        """Return the settings of a producer that gives up on a message after `timeout_s` seconds."""
        defaults = {
            "acks": "all",
            "enable.idempotence": True,
            "max.in.flight.requests.per.connection": 1,
            "linger.ms": 0,
            "sticky.partitioning.linger.ms": 0,  # otherwise a burst of tasks goes to a single worker
            "message.timeout.ms": int(timeout_s * 1000),
            "socket.nagle.disable": True,
        }
        settings = self._merged("producer", defaults)

        # A worker must be able to move whatever another sender has stored, so the producer gets the largest limit. The
        # configured limit, `message_bytes_max`, is applied to new tasks by `publish`.
        settings["message.max.bytes"] = max(self.message_bytes_max, _REQUEST_BYTES_MAX)
        settings["batch.size"] = min(self.message_bytes_max, int(settings.get("batch.size", 1_000_000)))
        return settings

    def consumer(self, topic: str) -> dict[str, Any]:
        """Return the settings of a consumer in the group that Celery uses for a topic."""
        defaults = {
            "group.id": topic + _GROUP_SUFFIX,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "session.timeout.ms": int(self._session_s * 1000),
            "max.poll.interval.ms": max(300_000, int(self._session_s * 1000)),
            "heartbeat.interval.ms": 300,  # a rebalance lasts until each member has sent one
            "fetch.wait.max.ms": 200,
            "fetch.queue.backoff.ms": 10,
            "queued.max.messages.kbytes": 8192,
        }
        return self._merged("consumer", defaults)

    def group_of(self, topic: str) -> str:
        """Return the consumer group of a topic. The topic's other groups start with it, so one ACL covers them."""
        return str(self.consumer(topic)["group.id"])

    def listing_group_of(self, topic: str) -> str:
        """Return the group, without members, whose existence says that a topic was created as a queue."""
        return f"{self.group_of(topic)}.queue.{topic}"

    def is_queue(self, topic: str, groups: Container[str]) -> bool:
        """Return whether the existing groups show that a topic is a queue."""
        if topic.endswith(DELAYED_SUFFIX):
            return False
        return topic + _GROUP_SUFFIX in groups or self.listing_group_of(topic) in groups

    def topic_of(self, queue: str) -> str:
        """Return the topic of a queue. Celery drops ``@``; other characters that Kafka forbids are escaped."""
        return _NOT_IN_TOPICS.sub(lambda found: f"_x{ord(found[0]):02X}_", (self.prefix + queue).replace("@", ""))

    def queue_of(self, topic: str) -> str:
        """Return the queue of a topic that starts with the prefix."""
        return _ESCAPED.sub(lambda found: chr(int(found[1], 16) % 0x110000), topic).removeprefix(self.prefix)


def _text(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _parse_count(options: Mapping[str, Any], name: str) -> int | None:
    """Return a positive number, or -1 for the server's default, or None if the option is not set."""
    value = options.get(name)
    if value is None:
        return None
    if not re.fullmatch(r"-1|[1-9]\d*", str(value)):
        raise StoreMisconfigured(f"{name}={value!r}: use a positive whole number, or -1 for the server's default")
    return int(value)


def _parse_settings(options: Mapping[str, Any], name: str) -> dict[str, Any]:
    settings = options.get(name) or {}
    if not isinstance(settings, Mapping):
        raise StoreMisconfigured(f"{name} must be a dictionary of Kafka's settings, not {type(settings).__name__}")
    for setting, allowed in _REQUIRED.items():
        if setting in settings and _text(settings[setting]).lower() not in allowed:
            raise StoreMisconfigured(
                f"{name}: {setting}={settings[setting]!r} could lose or repeat tasks; remove it, or use {allowed[0]}"
            )
    return dict(settings)
