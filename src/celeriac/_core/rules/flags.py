"""True and false as people write them in URLs, variables and commands."""

from __future__ import annotations

_FLAGS = dict.fromkeys(("1", "true", "yes", "on"), True) | dict.fromkeys(("0", "false", "no", "off", ""), False)


def flag_of(text: str) -> bool:
    """Return what a text such as ``yes`` or ``False`` means. An empty one is false. Raises ValueError for any other."""
    if text.lower() not in _FLAGS:
        raise ValueError(f"{text!r} is neither true nor false")
    return _FLAGS[text.lower()]
