"""True and false as people write them in URLs, variables and commands."""

from __future__ import annotations

_TRUE = ("1", "true", "yes", "on")
_FALSE = ("0", "false", "no", "off", "")


def flag_of(text: str) -> bool:
    """Return what a text such as ``yes`` or ``False`` means. An empty one is false. Raises ValueError for any other."""
    if text.lower() not in _TRUE + _FALSE:
        raise ValueError(f"{text!r} is neither true nor false")
    return text.lower() in _TRUE
