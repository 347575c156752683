"""Delivery tags of one channel: which acknowledgements say that these deliveries are done, in the fewest frames."""

from __future__ import annotations


class Tags:
    """What is done of the deliveries of a channel, which the server numbers from 1. Not for several threads."""

    __slots__ = ("_done", "_low")

    def __init__(self) -> None:
        self._low = 1
        """The first tag that is not done."""
        self._done: set[int] = set()
        """Those above it that are."""

    def done(self, tags: list[int]) -> tuple[int, list[int]]:
        """These are done: the tag up to which all are, to acknowledge at once (0: none), and those to acknowledge alone.

        Sorts `tags`. What another call named is not named again. The same serves for what is given back.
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
        """All tags below it are done."""
        return self._low
