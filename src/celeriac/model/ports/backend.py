"""The result backend port, and the optional ports for waiting for results."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, runtime_checkable

from celeriac.model.facts import BackendFacts
from celeriac.model.message import Record
from celeriac.model.ports.stores import AtomicKvStore


@runtime_checkable
class Backend(Protocol):
    """A store of task results. There is one object per process, and any thread may call its methods."""

    @property
    def facts(self) -> BackendFacts:
        """The backend's capabilities. Available before `open`."""
        ...

    def open(self) -> None:
        """Connect. Idempotent.

        Raises:
            BackendUnavailable: The server cannot be reached.
            BackendMisconfigured: The URL or an option is invalid.
        """
        ...

    def close(self) -> None:
        """Release all resources. Idempotent; `open` may be called again."""
        ...

    def write(self, records: Sequence[Record]) -> None:
        """Store records and wake the callers that wait for them.

        Args:
            records: The records. The last one for an id wins, except that nothing replaces a SUCCESS.

        Raises:
            BackendUnavailable: The backend cannot be reached.
            BackendRejected: The backend refuses a record.
        """
        ...

    def read(self, ids: Sequence[str]) -> Sequence[Record | None]:
        """Read the records of tasks.

        Returns:
            The records in the order of `ids`, with None for each unknown or expired id.

        Raises:
            BackendUnavailable: The backend cannot be reached.
        """
        ...

    def forget(self, ids: Sequence[str]) -> None:
        """Delete the records of tasks, ignoring unknown ids.

        Raises:
            BackendUnavailable: The backend cannot be reached.
        """
        ...


@runtime_checkable
class SupportsWait(Protocol):
    """A backend that can block until records arrive. Optional; other backends are polled with backoff."""

    @property
    def address(self) -> str:
        """The `reply_to` value that pushes results to this process, or "" if the backend has none."""
        ...

    def wait(self, ids: Sequence[str], wait_s: float, final: bool = False) -> Sequence[Record]:
        """Block until at least one task has a record. Several threads may wait at once.

        Args:
            ids: The task ids.
            wait_s: Seconds to wait.
            final: Consider only records whose state is in `READY_STATES`.

        Returns:
            All matching records, or an empty sequence after about `wait_s`.
        """
        ...

    def watch(self) -> ResultWatch:
        """Return a new `ResultWatch`, which follows many records as they change and needs no thread of its own."""
        ...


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


@runtime_checkable
class SupportsReplyQueue(Protocol):
    """A `SupportsWait` backend that needs a destination to exist before results are sent to it. Optional."""

    def declare_reply_queue(self) -> None:
        """Ensure that results of messages whose `reply_to` is `address` can arrive from now on.

        Call this before every publish of such a message. It is cheap.

        Raises:
            BackendUnavailable: The backend cannot be reached.
            BackendMisconfigured: The backend cannot work as configured.
        """
        ...


@runtime_checkable
class StateBackend(Backend, AtomicKvStore, Protocol):
    """A backend that can be the state store, which holds what all processes share: locks, limits and schedules."""
