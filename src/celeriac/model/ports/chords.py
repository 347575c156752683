"""The chord store ports, through which a result backend counts the header results of chords."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol, runtime_checkable

from celeriac.model.chords import ChordFailures, ChordHeader, CompletedHeader, HeaderResult


@runtime_checkable
class ChordStore(Protocol):
    """A backend that counts the header results of chords. Optional.

    Each method is atomic for all users of the store and must be idempotent: after `BackendUnavailable` the caller
    cannot know whether the call took effect, and repeats it.
    """

    def register_chords(self, headers: Sequence[ChordHeader]) -> None:
        """Record the sizes of chord headers.

        Call this before sending the first header task. A result that arrives earlier is counted but cannot complete the
        chord.

        Args:
            headers: The chords that are about to start.

        Raises:
            BackendUnavailable: The headers may have been recorded; retry.
        """
        ...

    def add_header_task(self, group_id: str, task_id: str, expires_s: float | None) -> None:
        """Add one task to a chord header.

        Call this while at least one header task is still uncounted, ideally from that task.

        Args:
            group_id: The id of the header group.
            task_id: The id of the added task.
            expires_s: The chord's lifetime in seconds from now, or None.

        Raises:
            BackendUnavailable: The task may have been added; retry.
        """
        ...

    def add_result(self, part: HeaderResult) -> CompletedHeader | None:
        """Record one finished header task. Repeated calls count it once.

        Args:
            part: The task's id, position and encoded result.

        Returns:
            All header results if this task completed the chord, else None. Only the completing task receives them, and
                it receives them again if the call is repeated. Once they have expired, it receives no entries.

        Raises:
            BackendUnavailable: The result may have been recorded; retry.
        """
        ...


@runtime_checkable
class BatchChordStore(Protocol):
    """A `ChordStore` backend that also records many header results in one request. Optional."""

    def add_results(self, parts: Sequence[HeaderResult]) -> Sequence[str]:
        """Record finished header tasks of one chord like `ChordStore.add_result`, but never complete the chord. Idempotent.

        Args:
            parts: At least one result. All have the same `group_id` and `expires_s`.

        Returns:
            The ids of the tasks for which `ChordStore.add_result` would return the header's results. These are not recorded.

        Raises:
            BackendUnavailable: Some results may have been recorded; retry.
        """
        ...


@runtime_checkable
class ResumableChordStore(Protocol):
    """A `ChordStore` backend in which a failed header task can be counted again. Optional.

    A result without `HeaderResult.is_failure` replaces the same task's result with it. A chord that completes with
    failures *has failed*: it keeps its results and goes on counting, but it cannot complete again until each failure
    has been withdrawn or replaced. From then on it is an open chord like any other.

    A failed chord expires after the longest `HeaderResult.keep_s` of its failures, but not within six hours. If that
    is 0, it completes for good instead. The oldest failed chords are deleted to stay within `HeaderResult.limits`.
    """

    def withdraw_failures(
        self, group_id: str, tasks: Mapping[str, int | None], dry_run: bool = False
    ) -> ChordFailures | None:
        """Make a chord wait again for those of the given tasks that it has counted as failures. Atomic and idempotent.

        Args:
            group_id: The id of the header group.
            tasks: The `HeaderResult.index` of at most 500 tasks, by id.
            dry_run: Change nothing.

        Returns:
            The state before the call, or None if the chord is unknown, has expired or has completed for good.

        Raises:
            BackendUnavailable: The failures may have been withdrawn; retry.
        """
        ...
