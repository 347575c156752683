"""Wording that several commands share."""

from __future__ import annotations

import re

from celeriac._core.runtime.plain_text import escape_controls

_WHITE_SPACE = re.compile(r"\s")
_CLAUSE_END = re.compile(r"(?<=[.;]) ")
_LINE_CHARS_MAX = 200


def one_line(text: str, chars_max: int = 300) -> str:
    """Return the start of task data as one line: line breaks become spaces, and other controls are escaped."""
    shown = escape_controls(_WHITE_SPACE.sub(" ", text[:chars_max]))
    return shown if len(text) <= chars_max else f"{shown}..."


def in_clauses(text: str, indent: str) -> str:
    """Return a long text with each further sentence or clause on an indented line, and a short text as it is.

    Our messages give a problem, a semicolon and a remedy. Unlike wrapping at a width, this keeps a command on one line.
    """
    if len(text) <= _LINE_CHARS_MAX:
        return text
    return _CLAUSE_END.sub(f"\n{indent}", text)
