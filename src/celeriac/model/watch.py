"""The port for following many result records at once, returned by `SupportsWait.watch`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from celeriac.model.message import Record


class ResultWatch(Protocol):
    """A long-lived wait for result records. One thread calls `wait`, and any thread may call the other methods."""

    def add(self, ids: Sequence[str]) -> None:
        """Start watching task ids, including those that already have a record. May be called while `wait` blocks."""
        ...

    def discard(self, ids: Sequence[str]) -> None:
        """Stop watching task ids, ignoring unknown ones."""
        ...

    def wait(self, wait_s: float) -> Sequence[Record]:
        """Block for up to `wait_s` seconds until a watched record appears or changes.

        Returns:
            The records that are new or have changed since they were last returned. Of two changes that arrive together,
                only the later one is returned. Empty after about `wait_s`, or earlier after `wake`.

        Raises:
            BackendUnavailable: The backend cannot be reached. The set of watched ids is unchanged.
        """
        ...

    def wake(self) -> None:
        """Make the current `wait` return soon, or the next one if none is in progress."""
        ...

    def close(self) -> None:
        """Stop watching all ids and make `wait` return. Idempotent."""
        ...
