"""The messages that a node has written before it knew of a resource alarm.

The server tells a connection of an alarm only when it publishes:

1. The node writes a task's next step, and learns of the alarm. It goes on with other tasks.
2. The alarm ends, and the server reads and stores that message.
3. The node repeats its commit, and so the publish.

To send no duplicate, the publisher keeps waiting for the confirms of step 1, notes them here, and leaves those
messages out in step 3. The encoded message may differ by then, as in the rest of its delay. So it is recognized by its
*plain form*, the `Message` or `Record` from which it was encoded.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Sequence

from celeriac._core.model.message import Message, Record

_KEEP_S = 3600.0
"""How long a repeat is expected after the alarm. None comes for a delivery that was lost meanwhile."""

PlainForm = Message | Record
HeldUpKey = tuple[str, str, int, bytes]


def keys_of(plain_forms: Iterable[PlainForm], purpose: str = "") -> list[HeldUpKey]:
    """Return what each of these has in common with itself at the next attempt, but not with an equal call.

    That is the identity of its body. The key also holds the body, so that no other object can get the same `id()`.
    `purpose` tells apart several publishes of one message.
    """
    keys: list[HeldUpKey] = []
    for plain in plain_forms:
        body = plain.body if isinstance(plain, Message) else plain.payload
        keys.append((purpose, plain.id, id(body), body))
    return keys


class HeldUpMessages:
    """What became of the held-up messages whose publish has yet to be repeated. Not thread-safe."""

    def __init__(self) -> None:
        self.is_expecting = False
        """Whether anything is noted. Other publishes need no keys."""
        self._stored: Counter[HeldUpKey] = Counter()
        self._in_doubt: set[HeldUpKey] = set()
        self._noted_at = 0.0

    def note(self, stored: Iterable[HeldUpKey], in_doubt: Iterable[HeldUpKey] = ()) -> None:
        """Note messages that the server has confirmed, and those whose confirms were lost."""
        self._stored.update(stored)
        self._in_doubt.update(in_doubt)
        self._noted_at = time.monotonic()
        self.is_expecting = bool(self._stored or self._in_doubt)

    def is_in_doubt(self, keys: Iterable[HeldUpKey]) -> bool:
        """Return whether one of these is sent again, although the server may have stored it."""
        return not self._in_doubt.isdisjoint(keys)

    def take_stored(self, keys: Sequence[HeldUpKey]) -> set[int]:
        """Return the positions of the keys whose messages are stored, and forget all these keys."""
        positions: set[int] = set()
        for position, key in enumerate(keys):
            count = self._stored.pop(key, 0)
            if count:
                positions.add(position)
            if count > 1:
                self._stored[key] = count - 1
        self._in_doubt.difference_update(keys)

        if time.monotonic() >= self._noted_at + _KEEP_S:
            self._stored.clear()
            self._in_doubt.clear()
        self.is_expecting = bool(self._stored or self._in_doubt)
        return positions
