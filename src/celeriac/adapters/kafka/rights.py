"""Kafka's ACLs: the errors for missing ones, and the commands that grant them.

The server's refusals name neither the resource nor the operation, so each request states what it needs.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping

from celeriac.adapters.base.errors import QueueDenied
from celeriac.model.requirements import Resource

_ADVICE = "`celeriac schema` prints the topics and ACLs that this app needs"
_CONNECTION = '--bootstrap-server "$SERVER" --command-config "$ADMIN_PROPERTIES"'


def topic_denied(topic: str, *rights: str) -> QueueDenied:
    """Return the error for missing rights on a topic."""
    return QueueDenied(f"Kafka denied {', '.join(rights)} on the topic {topic}; {_ADVICE}")


def group_denied(group: str) -> QueueDenied:
    """Return the error for a missing right on a topic's group, or on those whose names start with it."""
    return QueueDenied(f"Kafka denied Read on the group {group}* (a prefixed ACL); {_ADVICE}")


def creation_denied(topic: str, reason: str) -> QueueDenied:
    """Return the error for a topic that could not be created."""
    return QueueDenied(f"Kafka refused to create the topic {topic}: {reason}; {_ADVICE}")


def create_command(topic: str, partitions: int, replicas: int | None, settings: Mapping[str, str]) -> str:
    """Return the shell command that creates a topic. A count of None or -1 stands for the server's default."""
    words = ["--create", "--if-not-exists", "--topic", topic]
    for option, count in (("--partitions", partitions), ("--replication-factor", replicas)):
        if count not in {None, -1}:
            words += [option, str(count)]
    for name, value in settings.items():
        words += ["--config", f"{name}={value}"]
    return f"kafka-topics.sh {_CONNECTION} {shlex.join(words)}"


def grant_commands(resources: Iterable[Resource], user: str | None) -> Iterable[str]:
    """Yield the shell commands that give a user the rights on these resources."""
    principal = shlex.quote(f"User:{user}") if user else '"$PRINCIPAL"'
    for resource in resources:
        pattern = "prefixed" if resource.name.endswith("*") else "literal"
        words = [f"--{resource.kind}", resource.name.removesuffix("*"), "--resource-pattern-type", pattern]
        for right in resource.rights:
            words += ["--operation", right]
        yield f"kafka-acls.sh {_CONNECTION} --add --allow-principal {principal} {shlex.join(words)}"
