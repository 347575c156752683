"""Today's exceptions from the size budgets. This file only shrinks: an entry that is no longer needed fails the test,
and a number may be lowered, never raised. Each entry says why it is here."""

from __future__ import annotations

MODULE_LINES: dict[str, int] = {}
"""Module name -> lines allowed, where it is more than 600."""

FUNCTION_LINES: dict[str, int] = {}
"""`module:function` -> lines allowed, where it is more than 60."""

PARAMETERS: dict[str, int] = {}
"""`module:function` -> parameters allowed, where it is more than 7."""

UNDOCUMENTED: dict[str, str] = {}
"""`module:name` -> why it has no docstring."""
