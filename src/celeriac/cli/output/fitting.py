"""Fitting of tables into a terminal.

Users copy an id from a table into their next command. No id is therefore cut or wrapped, however narrow the terminal.
"""

from __future__ import annotations

import re
from copy import copy
from dataclasses import replace
from typing import Any

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderResult
from rich.table import Column, Table
from rich.text import Span, Text

from celeriac._core.runtime.plain_text import escape_controls

_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_TASK_NAME = re.compile(r"[^\s({\[]*")
_TEXT_CHARS_MIN = 10
_TASK_CHARS_MIN = 16
_GAP_CHARS = 2


class UncroppedConsole(Console):
    """A console that leaves a line which is too long to the terminal, where it can still be copied whole."""

    def print(self, *objects: Any, **options: Any) -> None:
        """Print as `Console.print` does, without cropping, and with control characters other than line breaks escaped."""
        options.setdefault("crop", False)
        super().print(*(_escaped(each, keeps_lines=True) for each in objects), **options)


class FittedTable(Table):
    """A table that narrows its text columns to fit, and becomes a list of ``title  value`` lines if that is not enough.

    Numbers, the cells of a column whose title is or ends in ``id``, and cells that are a UUID keep their width. The
    names in a ``task`` column lose their beginning, because their end is what differs.
    """

    def add_row(self, *cells: Any, **options: Any) -> None:
        """Add a row. Control characters in its cells are escaped, also line breaks, which could forge a row."""
        super().add_row(*(_escaped(cell, keeps_lines=False) for cell in cells), **options)

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        cells: list[list[Any]] = [
            [Text(cell) if isinstance(cell, str) else cell for cell in column.cells] for column in self.columns
        ]
        widths = _fit(self.columns, cells, options.max_width - _GAP_CHARS * (len(cells) - 1))
        if widths is None:
            yield from self._as_lines(cells, options.max_width)
            return

        fitted = copy(self)
        fitted.columns = [
            replace(column, width=width, _cells=[_cut_name(each, width) for each in own] if _is_task(column) else own)
            for column, own, width in zip(self.columns, cells, widths, strict=True)
        ]
        yield from Table.__rich_console__(fitted, console, options)

    def _as_lines(self, cells: list[list[Any]], width: int) -> RenderResult:
        indent = max(len(str(column.header)) for column in self.columns) + _GAP_CHARS
        for index, row in enumerate(self.rows):
            if index:
                yield Text()
            for column, own in zip(self.columns, cells, strict=True):
                if cell := own[index]:
                    if _is_task(column):
                        cell = _cut_name(cell, max(width - indent, _TASK_CHARS_MIN))
                    title = (f"{column.header!s:{indent}}", "bold")
                    yield Text.assemble(title, cell, style=row.style or "", no_wrap=True, overflow="ignore")


def _escaped(item: Any, *, keeps_lines: bool) -> Any:
    """Return a string or a `Text` with its control characters escaped, and anything else as it is."""
    if isinstance(item, str):
        return escape_controls(item, keeps_lines=keeps_lines)
    if not isinstance(item, Text) or item.plain.isprintable():
        return item

    def moved(offset: int) -> int:
        return len(escape_controls(item.plain[:offset], keeps_lines=keeps_lines))

    escaped = item.blank_copy(escape_controls(item.plain, keeps_lines=keeps_lines))
    escaped.spans = [Span(moved(span.start), moved(span.end), span.style) for span in item.spans]
    return escaped


def _is_task(column: Column) -> bool:
    return column.header == "task"


def _fit(columns: list[Column], cells: list[list[Any]], available: int) -> list[int] | None:
    """Return the width of each column, or None if even the narrowest are too wide.

    Each column starts at the least width that it can have, in `widths`, and grows towards the width of its longest
    line, in `wanted`. `cells` has one list for each column.
    """
    wanted = []
    widths = []
    for column, own in zip(columns, cells, strict=True):
        title = str(column.header)
        texts = [str(cell) for cell in own]
        widest = max(1, *(cell_len(line) for text in (title, *texts) for line in text.split("\n")))
        needed = max(len(title), _TASK_CHARS_MIN if _is_task(column) else _TEXT_CHARS_MIN)
        if column.no_wrap or title.rsplit(" ", maxsplit=1)[-1] == "id":
            needed = widest
        elif not _is_task(column):
            needed = max([needed, *(len(text) for text in texts if _UUID.fullmatch(text))])
        wanted.append(widest)
        widths.append(min(widest, needed))

    if sum(widths) > available:
        return None

    # Give the remaining room away one character at a time, each to the narrowest column that is still cut.
    for _ in range(min(available, sum(wanted)) - sum(widths)):
        _, narrowest = min((width, index) for index, width in enumerate(widths) if width < wanted[index])
        widths[narrowest] += 1
    return widths


def _cut_name(cell: Text, width: int) -> Text:
    """Shorten the task name with which a cell begins from the left, if it is wider than `width`."""
    name = _TASK_NAME.match(cell.plain)
    if name is None or name.end() <= width:
        return cell
    return Text.assemble("…", cell[name.end() - width + 1 :], style=cell.style, no_wrap=cell.no_wrap)
