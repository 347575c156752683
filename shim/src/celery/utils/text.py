"""Text formatting helpers."""

from __future__ import annotations

import io
import pprint
import re
import textwrap
from collections.abc import Mapping
from functools import partial
from io import StringIO
from typing import Any

from kombu.utils.encoding import bytes_to_str

RE_FORMAT = re.compile(r"%([%\w])")


class WhateverIO(io.StringIO):
    """A `StringIO` that also takes bytes."""

    def __init__(self, v: str | bytes | None = None, *args: Any, **kwargs: Any) -> None:
        super().__init__(bytes_to_str(v), *args, **kwargs)

    def write(self, data: str | bytes) -> int:
        """Write text, or bytes in UTF-8."""
        return super().write(bytes_to_str(data))


def truncate(s: str, maxlen: int = 128, suffix: str = "...") -> str:
    """Truncate text at a word boundary within `maxlen` characters, and append `suffix` if it was cut."""
    if len(s) < maxlen or not maxlen:
        return s
    return s[:maxlen].rsplit(" ", 1)[0] + suffix


def abbr(S: str | None, max: int, ellipsis: str | bool = "...") -> str:  # noqa: A002, N803 - Celery's signature
    """Shorten text to at most `max` characters."""
    if S is None:
        return "???"
    if len(S) <= max:
        return S
    return f"{S[: max - len(ellipsis)]}{ellipsis}" if isinstance(ellipsis, str) and ellipsis else S[:max]


def abbrtask(S: str | None, max: int) -> str:  # noqa: A002, N803 - Celery's signature
    """Shorten a task name to about `max` characters by abbreviating its module."""
    if S is None:
        return "???"
    if len(S) <= max:
        return S
    module, _, function = S.rpartition(".")
    return f"{abbr(module, max - len(function) - 3, False)}[.]{function}"


def indent(t: str, indent: int = 0, sep: str = "\n") -> str:
    """Indent every line by `indent` spaces."""
    return sep.join(" " * indent + line for line in t.split(sep))


def join(l: list[str], sep: str = "\n") -> str:  # noqa: E741 - Celery's signature
    """Join the non-empty lines."""
    return sep.join(line for line in l if line)


def pluralize(n: float, text: str, suffix: str = "s") -> str:
    """Return `text`, with `suffix` appended unless `n` is 1."""
    return text if n == 1 else text + suffix


def str_to_list(s: str | list[str]) -> list[str]:
    """Split a comma-separated string. A list is returned unchanged."""
    return s.split(",") if isinstance(s, str) else s


def dedent_initial(s: str, n: int = 4) -> str:
    """Remove `n` spaces from the start of a text that has that many."""
    return s.removeprefix(" " * n)


def dedent(s: str, sep: str = "\n") -> str:
    """Remove four spaces from each line that starts with them."""
    return sep.join(map(dedent_initial, s.splitlines()))


def fill_paragraphs(s: str, width: int, sep: str = "\n") -> str:
    """Wrap each paragraph of a text."""
    return sep.join(textwrap.fill(paragraph, width) for paragraph in s.split(sep))


def ensure_sep(sep: str, s: str, n: int = 2) -> str:
    """Append `sep` until the text contains it `n` times."""
    return s + sep * (n - s.count(sep))


ensure_newlines = partial(ensure_sep, "\n")


def match_case(s: str, other: str) -> str:
    """Return `s` in upper case if `other` is, else in lower case."""
    return s.upper() if other.isupper() else s.lower()


def pretty(value: object, width: int = 80, nl_width: int = 80, sep: str = "\n", **kw: Any) -> str:
    """Format a value for a terminal. Dictionaries and tuples start on a new line."""
    if isinstance(value, dict):
        return f"{sep} " + pprint.pformat(value, 4, nl_width).removeprefix("{")
    if isinstance(value, tuple):
        return f"{sep}    " + pprint.pformat(value, width=nl_width, **kw)
    return pprint.pformat(value, width=width, **kw)


def remove_repeating(substr: str, s: str) -> str:
    """Remove each occurrence of `substr` but the first."""
    before, first, after = s.partition(substr)
    return before + first + after.replace(substr, "")


def remove_repeating_from_task(task_name: str, s: str) -> str:
    """Remove the task's module from each name in `s` but the first."""
    return remove_repeating(str(task_name).rpartition(".")[0] + ".", s)


def simple_format(s: str, keys: Mapping[str, Any], pattern: re.Pattern[str] = RE_FORMAT, expand: str = r"\1") -> str:
    """Replace each ``%x`` with ``keys["x"]``, or with its result if that is a function, and ``%%`` with ``%``.

    Raises:
        ValueError: A placeholder is not in `keys`.
    """

    def replace(match: re.Match[str]) -> str:
        key = match.expand(expand)
        if key != "%" and key not in keys:
            raise ValueError(f"{s!r} has the unknown placeholder %{key}; write %% for a percent sign")
        value = keys.get(key, "%")
        return value() if callable(value) else value

    return s and pattern.sub(replace, s)
