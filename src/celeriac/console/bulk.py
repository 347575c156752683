"""The answer of every endpoint that changes many tasks.

Such an action may take several requests, each of which changes one page of the tasks (`static/bulk.js`). Its parameter
`page` then says where to continue, and whether only to add its tasks to the plan.
"""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import Meta, Struct
from msgspec.structs import asdict

from celeriac.operations import BulkAction
from celeriac.operations.bulk import PLANNED_MAX, Bounds

_SHOWN_MAX = 200
"""The most rows in each table of a confirmation."""
_UNCHECKED_MAX = 1000

_RowCount = Annotated[int, Meta(ge=0, le=_SHOWN_MAX)]


class BulkPage(Struct, frozen=True, forbid_unknown_fields=True):
    """The page that a request asks for."""

    cursor: str | None = None
    """The `start` or the `cursor` of an earlier answer, or None for the first page."""
    dry_run: bool = False
    planned: Annotated[frozenset[str], Meta(max_length=PLANNED_MAX)] | None = None
    """The `planned` of all pages of the dry run. The page then changes nothing else."""
    rows_max: _RowCount = _SHOWN_MAX
    left_out_max: _RowCount = _SHOWN_MAX
    unchecked: Annotated[frozenset[str], Meta(max_length=_UNCHECKED_MAX)] = frozenset()
    """The ids of the rows that were unchecked after "Select all". An action on a filter spares them."""
    is_select_all: bool = False
    """Whether "Select all" was pressed. A retry then leaves out the workflows that were only found by a task."""


def answer_bulk(action: BulkAction, page: BulkPage | None) -> dict[str, Any]:
    """Carry out one page and return its `BulkReport` with the cursor that it had as `start`. Without `page`, run all."""
    if page is None:
        report = action.run()
        return {"count": report.count} | ({"skipped": report.skipped} if report.skipped else {})

    start = page.cursor or action.start()
    bounds = Bounds(
        planned=page.planned,
        rows_max=page.rows_max,
        left_out_max=page.left_out_max,
        unchecked=page.unchecked,
        is_select_all=page.is_select_all,
    )
    return {**asdict(action.within(bounds).run_page(start, dry_run=page.dry_run)), "start": start}
