"""Tracking of a channel's delivery tags, to acknowledge deliveries in as few frames as possible."""

from __future__ import annotations


class DeliveryTags:
    """The settled delivery tags of one channel, which the server numbers from 1. Not thread-safe."""

    __slots__ = ("_done", "_low")

    def __init__(self) -> None:
        self._low = 1
        """The lowest unsettled tag."""
        self._done: set[int] = set()
        """The settled tags above `_low`."""

    def done(self, tags: list[int]) -> tuple[int, list[int]]:
        """Mark tags as settled, for acknowledging or requeueing. Sorts `tags` in place.

        Returns:
            The tag to send with ``multiple`` set (0 for none), and the tags to send individually. Tags returned by an
                earlier call are not repeated.
        """
        tags.sort()
        low, done = self._low, self._done
        top = 0
        alone: list[int] = []
        for tag in tags:
            if tag == low:
                top = tag
                low += 1
                while low in done:
                    done.remove(low)
                    low += 1
            else:
                done.add(tag)
                alone.append(tag)
        self._low = low
        return top, alone

    @property
    def low(self) -> int:
        """The lowest unsettled tag."""
        return self._low
