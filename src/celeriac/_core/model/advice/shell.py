"""Commands that messages suggest."""

from __future__ import annotations

import re

_PLAIN = re.compile(r"[\w+=:./-]+|[A-Za-z]:\\[\w.\\-]*", re.ASCII)
_SPECIAL_IN_DOUBLE_QUOTES = re.compile(r"""["$`!]|\\\\|\\$""")


def quote(word: str) -> str:
    """Quote a word for a shell. Double quotes are preferred, because cmd.exe knows no others."""
    if _PLAIN.fullmatch(word):
        return word
    import shlex  # imported lazily: rarely needed

    return shlex.quote(word) if _SPECIAL_IN_DOUBLE_QUOTES.search(word) else f'"{word}"'
