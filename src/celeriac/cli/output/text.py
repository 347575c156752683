"""Wording that several commands share."""

from __future__ import annotations


def counted(count: int, noun: str, plural: str = "") -> str:
    """Return a count with its noun, such as ``1 message`` or ``1,024 messages``."""
    return f"{count:,} {noun if count == 1 else plural or f'{noun}s'}"
