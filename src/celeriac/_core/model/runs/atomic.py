"""What the worker, the app and a SQL broker exchange to run an atomic task."""

from __future__ import annotations

from typing import Any, Protocol

from msgspec import Struct

from celeriac._core.model.calls.dumped import DumpResult
from celeriac._core.model.message import Receipt, Record


class AtomicCall(Struct, frozen=True):
    """One delivery of a call. The name and the id identify the call, which commits at most once."""

    task: str
    task_id: str
    receipt: Receipt


class AtomicControl(Protocol):
    """The part of an atomic run that the worker provides."""

    call: AtomicCall
    completion: Record | None
    """The record that an earlier run has committed, if it was looked up before this run."""
    requeue_after_s: float
    """Positive if the run has no outcome, so that its message must be delivered again after this delay."""

    def encode(self, value: Any, dump: DumpResult | None) -> Record:
        """Return the completion record of a body that has returned `value`. `dump` is `Run.dump_result`. Raises EncodeError."""
        ...

    def replay(self, completion: Record) -> tuple[Any, bool]:
        """Make the run look as if its body had ended as recorded. Return the body's value, and whether it had arrays."""
        ...
