"""The answer of every endpoint that changes many tasks.

Such an action may take several requests, each of which changes one page of the tasks (`static/bulk.js`). Its parameter
`page` then says where to continue, and whether only to count the tasks.
"""

from __future__ import annotations

from typing import Any

from msgspec import Struct
from msgspec.structs import asdict

from celeriac.operations import BulkAction


class BulkPage(Struct, frozen=True, forbid_unknown_fields=True):
    """The page that a request asks for."""

    cursor: str | None = None
    """The `start` or the `cursor` of an earlier answer, or None for the first page."""
    dry_run: bool = False


def answer_bulk(action: BulkAction, page: BulkPage | None) -> dict[str, Any]:
    """Carry out one page and return its `BulkReport` with the cursor that it had as `start`. Without `page`, run all."""
    if page is None:
        report = action.run()
        return {"count": report.count} | ({"skipped": report.skipped} if report.skipped else {})
    start = page.cursor or action.start()
    return {**asdict(action.run_page(start, dry_run=page.dry_run)), "start": start}
