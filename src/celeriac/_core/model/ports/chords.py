"""The port through which a result backend counts the header results of chords.

The header tasks of a chord end in different processes, so each adds its result to the store. The task that adds the
last one receives all results, and starts the body.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from typing import ClassVar

from celeriac._core.model.runs.progress import Progress
from celeriac._core.model.workflows.chords import ChordFailures, ChordHeader, CompletedHeader, HeaderResult, SharedForm


class ChordStore(ABC):
    """The part `Backend.chords`: counts the header results of chords.

    Each method is atomic for all users of the store and must be idempotent: after `BackendUnavailable` the caller
    cannot know whether the call took effect, and repeats it.
    """

    counts_in_batches: ClassVar[bool] = False
    """Whether `add_results` records many header results in one request."""
    reports_progress: ClassVar[bool] = False
    """Whether `progress` is implemented."""
    is_resumable: ClassVar[bool] = False
    """Whether a failed header task can be counted again, after `withdraw_failures`.

    In such a store, a task's success replaces its earlier failure (`HeaderResult.is_failure`). A chord that completes
    with failures *has failed*: it keeps its results and goes on counting, but it cannot complete again until each
    failure has been withdrawn or replaced. From then on it is an open chord like any other.

    A failed chord expires after the longest `HeaderResult.keep_s` of its failures, but not within six hours. If that
    is 0, it completes for good instead. The oldest failed chords are deleted to stay within `HeaderResult.limits`.
    """

    def shared_form(self) -> SharedForm | None:
        """Return the form in which Celery's workers can complete a chord that this thread sends now. Does not connect.

        None means that the store has no special form for that.
        """
        return None

    def is_counting(self, group_id: str) -> bool:
        """Return False if the chord is known not to be completed by the ordinary count, like one in a `SharedForm`."""
        return True

    @abstractmethod
    def register_chords(self, headers: Sequence[ChordHeader]) -> None:
        """Record the sizes of chord headers.

        Call this before sending the first header task. A result that arrives earlier is counted but cannot complete the
        chord.

        Args:
            headers: The chords that are about to start.

        Raises:
            BackendUnavailable: The headers may have been recorded; retry.
        """

    @abstractmethod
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

    @abstractmethod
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

    def add_results(self, parts: Sequence[HeaderResult]) -> Sequence[str]:
        """Record several successful header tasks of one chord, but never complete the chord. Idempotent.

        It takes only successes, and does not look at `HeaderResult.is_failure`. Pass a failure to `add_result`.

        Args:
            parts: At least one result. All have the same `group_id` and `expires_s`.

        Returns:
            The ids of the tasks for which `add_result` would return the header's results. These are not recorded, and
                must be passed to `add_result`. Without `counts_in_batches`, the ids of all `parts` are returned.

        Raises:
            BackendUnavailable: Some results may have been recorded; retry.
        """
        return [part.task_id for part in parts]

    def seal(self, group_id: str, task_ids: Collection[str], dry_run: bool = False) -> bool:
        """Keep some tasks from completing a chord a second time. Idempotent.

        `add_result` gives the results again to the task that has completed a chord, because its worker may have died
        before it sent the body. An operator's retry looks the same, but the body has been sent or has failed by then.
        If one of these tasks has completed the chord for good, `add_result` therefore returns None for it from now on.
        A chord that is open, or has failed and can be resumed, does not change.

        Args:
            group_id: The id of the header group.
            task_ids: At most 500 tasks, whose outcomes have been committed.
            dry_run: Change nothing.

        Returns:
            Whether the chord is known to have completed for good, by any task.

        Raises:
            BackendUnavailable: The chord may have been sealed; retry.
        """
        return False

    def progress(self, group_id: str) -> Progress | None:
        """Return how many header tasks of a chord are counted, including failures, and how many it has.

        Returns:
            None if the chord is not registered, has expired or has completed for good. Without `reports_progress`,
                always None.

        Raises:
            BackendUnavailable: The store cannot be reached.
        """
        return None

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
                Without `is_resumable`, always None.

        Raises:
            BackendUnavailable: The failures may have been withdrawn; retry.
        """
        return None
