"""The answer of every endpoint that changes many tasks. The page asks for one step at a time (`static/bulk.js`)."""

from __future__ import annotations

from typing import Any

from msgspec import Struct
from msgspec.structs import asdict

from celeriac.operations import BulkAction


class BulkPage(Struct, frozen=True, forbid_unknown_fields=True):
    """The step that a request asks for."""

    cursor: str | None = None
    """The `start` or the `cursor` of an earlier answer, or None for the first step."""
    dry_run: bool = False


def answer_bulk(action: BulkAction, step: BulkPage | None) -> dict[str, Any]:
    """Carry out one step and return its `BulkReport` with the cursor that it had as `start`. Without `step`, run all."""
    if step is None:
        report = action.run()
        return {"count": report.count} | ({"skipped": report.skipped} if report.skipped else {})
    start = step.cursor or action.start()
    return {**asdict(action.run_page(start, dry_run=step.dry_run)), "start": start}
