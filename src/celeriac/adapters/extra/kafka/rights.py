"""Kafka's ACLs: which an app needs, the commands that grant them, and the errors for missing ones.

The server's refusals name neither the resource nor the operation, so each request states what it needs.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Sequence

from celeriac._core.model.stores.requirements import Requirements, Resource
from celeriac.adapters.base.errors import QueueDenied
from celeriac.adapters.extra.kafka.config import DELAYED_SUFFIX, NO_EXPIRY, SIZE_SETTING, KafkaConfig
from celeriac.adapters.simple.dead_letters import DEAD_QUEUE, PARKED_QUEUE

_QUEUE_RIGHTS = ("Read", "Write", "DescribeConfigs")
_DELETING_RIGHTS = (*_QUEUE_RIGHTS, "Delete")
"""For the topics whose records never expire."""
_SERVER_BYTES_MAX = 1_048_588
"""The default of ``max.message.bytes``."""
_ADVICE = "`celeriac schema` prints the topics and ACLs that this app needs"
_CONNECTION = '--bootstrap-server "$SERVER" --command-config "$ADMIN_PROPERTIES"'


def topic_denied(topic: str, *rights: str) -> QueueDenied:
    """Return the error for missing rights on a topic."""
    return QueueDenied(f"Kafka denied {', '.join(rights)} on the topic {topic}; {_ADVICE}")


def group_denied(group: str) -> QueueDenied:
    """Return the error for a missing right on a topic's group, or on those whose names start with it."""
    return QueueDenied(f"Kafka denied Read on the group {group}* (a prefixed ACL); {_ADVICE}")


def creation_denied(topic: str, reason: str = "the user lacks the right Create") -> QueueDenied:
    """Return the error for a topic that could not be created."""
    return QueueDenied(f"Kafka refused to create the topic {topic}: {reason}; {_ADVICE}")


def needed_topics(config: KafkaConfig, queues: Iterable[str]) -> list[Resource]:
    """Return the topics of an app with these queues."""
    topics: list[Resource] = []
    for topic in map(config.topic_of, queues):
        topics.append(Resource("topic", topic, _QUEUE_RIGHTS, "tasks"))
        if config.uses_delay_topics:
            topics.append(
                Resource("topic", topic + DELAYED_SUFFIX, _DELETING_RIGHTS, "keeping countdowns out of the lag")
            )
    topics.append(Resource("topic", config.topic_of(DEAD_QUEUE), _DELETING_RIGHTS, "dead letters"))
    topics.append(Resource("topic", config.topic_of(PARKED_QUEUE), _DELETING_RIGHTS, "parked tasks"))
    return topics


def requirements_of(config: KafkaConfig, topics: Sequence[Resource]) -> Requirements:
    """Return these topics and their groups, with the shell commands that create them and grant their rights."""
    prefixes = {config.group_of(each.name) for each in topics}
    shared_prefix = config.topic_of("")
    if shared_prefix and all(each.startswith(shared_prefix) for each in prefixes):
        prefixes = {shared_prefix}
    groups = [Resource("group", f"{each}*", ("Read",), "the progress of workers") for each in sorted(prefixes)]
    resources = [*topics, *groups]
    commands = [_create_command(config, each) for each in topics]
    commands += [_grant_command(config, each) for each in resources]
    return Requirements(resources, "\n".join(commands))


def _create_command(config: KafkaConfig, topic: Resource) -> str:
    partitions = 1 if config.queue_of(topic.name) in {DEAD_QUEUE, PARKED_QUEUE} else config.partitions
    settings = {SIZE_SETTING: str(max(config.message_bytes_max, _SERVER_BYTES_MAX))} | config.topic_config
    if topic.rights == _DELETING_RIGHTS:
        settings |= NO_EXPIRY
    words = ["--create", "--if-not-exists", "--topic", topic.name]
    for option, count in (("--partitions", partitions), ("--replication-factor", config.replicas)):
        if count not in {None, -1}:  # otherwise the server's default applies
            words += [option, str(count)]
    for name, value in settings.items():
        words += ["--config", f"{name}={value}"]
    return f"kafka-topics.sh {_CONNECTION} {shlex.join(words)}"


def _grant_command(config: KafkaConfig, target: Resource) -> str:
    principal = shlex.quote(f"User:{config.user}") if config.user else '"$PRINCIPAL"'
    pattern = "prefixed" if target.name.endswith("*") else "literal"
    words = [f"--{target.kind}", target.name.removesuffix("*"), "--resource-pattern-type", pattern]
    for right in target.rights:
        words += ["--operation", right]
    return f"kafka-acls.sh {_CONNECTION} --add --allow-principal {principal} {shlex.join(words)}"
