"""Asking nodes over a `Bus`: say the request, and gather replies until all have come or time is up."""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable, Collection
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from celeriac.control.words import (
    CONTROL_NAME,
    Malformed,
    Reply,
    Request,
    control_topic,
    decode_reply,
    encode_request,
    reply_topic,
)
from celeriac.model.errors import OperationalError
from celeriac.model.logical_clock import LogicalClock
from celeriac.model.ports import Bus
from celeriac.wire.serializers import ACCEPT_DEFAULT

UNHEARD_LIFE_S = 10.0
"""How long a request that wants no reply may be obeyed: a node that stood still for longer has missed it."""
_RECEIVE_S = 1.0
"""Longest single wait for replies."""


class Answers(Struct, frozen=True):
    """What came back."""

    replies: tuple[Reply, ...]
    listeners: int | None
    """How many nodes heard the request; None if the broker cannot tell."""


class Voice(Struct, frozen=True):
    """How one program speaks to the nodes."""

    bus: Bus
    clock: LogicalClock
    name: str = CONTROL_NAME
    """What the topics begin with."""
    accept: Collection[str] = ACCEPT_DEFAULT
    """In which serializers replies may be; requests are written in one of them."""


def tell(voice: Voice, request: Request) -> int | None:
    """Say a request that wants no reply; how many nodes hear it, None if the broker cannot tell.

    Raises BrokerUnavailable, and EncodeError if an argument is no JSON.
    """
    topic = control_topic(voice.name)
    said = replace(request, expires_at=time.time() + UNHEARD_LIFE_S, clock=voice.clock.forward())
    return voice.bus.publish_topic(topic, encode_request(said, topic, voice.accept))


def ask(
    voice: Voice,
    request: Request,
    timeout_s: float,
    limit: int | None = None,
    on_reply: Callable[[Reply], object] | None = None,
    life_s: float = 0.0,
) -> Answers:
    """Say a request and gather replies: all that can come, at most `limit`, for `timeout_s` at the longest.

    It returns early when every node that listens, or everyone named in `destination`, has answered. Nodes obey the
    request for `timeout_s` or `life_s`, whichever is longer. Raises what `tell` raises.
    """
    bus, ticket, topic = voice.bus, str(uuid.uuid4()), control_topic(voice.name)
    reply_to = reply_topic(str(uuid.uuid4()), voice.name)
    deadline = time.monotonic() + timeout_s
    expires_at = time.time() + max(timeout_s, life_s)
    said = replace(request, ticket=ticket, reply_to=reply_to, expires_at=expires_at, clock=voice.clock.forward())
    word = encode_request(said, topic, voice.accept)
    subscription = bus.subscribe([reply_to])
    try:
        listeners = bus.publish_topic(topic, word)
        enough = [count for count in (limit, listeners) if count is not None]
        if request.destination is not None:
            enough.append(len(set(request.destination)))
        wanted = min(enough, default=None)
        replies: list[Reply] = []
        while wanted is None or len(replies) < wanted:
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                break
            for _, data in subscription.receive(min(left_s, _RECEIVE_S)):
                # Whoever writes nonsense here is no node.
                with suppress(Malformed):
                    reply = decode_reply(data, voice.accept)
                    if reply.ticket == ticket:
                        voice.clock.adjust(reply.clock)
                        replies.append(reply)
                        if on_reply is not None:
                            on_reply(reply)
        return Answers(tuple(replies if limit is None else replies[:limit]), listeners)
    finally:
        # What cannot be deleted now expires.
        with suppress(OperationalError):
            subscription.close()
