"""Escaping of users' text for terminals and logs.

Keys, ids, arguments and error messages often come from an application's own users. Printed as they are, they could
command the operator's terminal, or add a line that looks like one of ours.
"""

from __future__ import annotations

import re

# The control characters of ASCII and Latin-1, Unicode's line separators, the overrides of the writing direction, and
# lone surrogates. Joiners and special spaces stay, because ordinary text in many languages has them.
_CONTROL = r"[\x00-\x1f\x7f-\x9f\u2028\u2029\u202d\u202e\ud800-\udfff]"
_ANY_CONTROL = re.compile(_CONTROL)
_CONTROL_WITHIN_LINE = re.compile(rf"(?!\t|\r?\n){_CONTROL}")


def escape_controls(text: str, *, keeps_lines: bool = False) -> str:
    r"""Return text with its control characters written as escapes, such as ``\n``, ``\x1b`` and ``\u009b``.

    A second call changes nothing. An encoded JSON document stays valid and keeps its value, because the characters
    that JSON leaves unescaped get the form with ``\u``.

    Args:
        text: Any text.
        keeps_lines: Whether line breaks and tabs stay, as a traceback needs.
    """
    if text.isprintable():
        return text
    return (_CONTROL_WITHIN_LINE if keeps_lines else _ANY_CONTROL).sub(_escape, text)


def _escape(found: re.Match[str]) -> str:
    character = found[0]
    return repr(character)[1:-1] if character < " " else f"\\u{ord(character):04x}"
