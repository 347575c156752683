"""Exchange bindings for brokers without native exchanges, in Celery's format: routing key, pattern, queue.

The pattern is the topic key as a regular expression. It is written for Celery's readers but never matched here: it
mishandles a ``#`` that matches zero words, and an untrusted pattern could take unbounded time.
"""

from __future__ import annotations

import re
from typing import NamedTuple

_WILDCARDS = {"*": r"[^\.]+", "#": r".*?"}
_SPECIAL_CHAR = re.compile(r"[\W_]")
_PARTS = 3


class StoredBinding(NamedTuple):
    """A binding of a queue to an exchange."""

    key: str
    is_topic: bool
    queue: str

    def matches(self, routing_key: str) -> bool:
        """Return whether a message with this routing key goes to the queue."""
        return matches_topic(self.key, routing_key) if self.is_topic else self.key == routing_key


def encode_binding(key: str, queue: str, sep: str, *, is_topic: bool = False) -> str:
    r"""Encode a binding as a member of an exchange's binding set.

    With the separator ``|``, the topic ``shop.*`` of the queue ``orders`` gives ``shop.*|^shop\.[^\.]+$|orders``.
    """
    words = r"\.".join(_WILDCARDS.get(word) or _SPECIAL_CHAR.sub(r"\\\g<0>", word) for word in key.split("."))
    pattern = f"^{words}$" if is_topic else ""
    return f"{key}{sep}{pattern}{sep}{queue}"


def decode_binding(member: bytes, sep: str) -> StoredBinding | None:
    """Decode a member of a binding set. Return None if it is malformed."""
    parts = member.decode("utf-8", "replace").split(sep)
    if len(parts) != _PARTS:
        return None
    key, pattern, queue = parts
    return StoredBinding(key, bool(pattern), queue) if queue else None


def matches_topic(pattern: str, routing_key: str) -> bool:
    """Match a routing key against an AMQP topic pattern: ``*`` is one word, ``#`` is zero or more."""
    words = routing_key.split(".") if routing_key else []
    used = {0}
    """The possible numbers of words that the pattern has consumed so far."""
    for part in pattern.split(".") if pattern else ():
        if part == "#":
            used = set(range(min(used), len(words) + 1))
        else:
            used = {at + 1 for at in used if at < len(words) and part in ("*", words[at])}
        if not used:
            return False
    return len(words) in used
