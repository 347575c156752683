"""Text formatting helpers."""

from __future__ import annotations

from textwrap import dedent

__all__ = ["abbr", "abbrtask", "dedent", "indent", "join", "pluralize", "str_to_list", "truncate"]


def truncate(text: str, maxlen: int = 128, suffix: str = "...") -> str:
    """Truncate text at a word boundary within `maxlen` characters, and append `suffix` if it was cut."""
    if len(text) <= maxlen:
        return text
    return text[:maxlen].rsplit(" ", 1)[0] + suffix


def abbr(text: str, max: int, ellipsis: str | bool = "...") -> str:  # noqa: A002 - Celery's signature
    """Shorten text to at most `max` characters."""
    if len(text) <= max:
        return text
    return f"{text[: max - len(ellipsis)]}{ellipsis}" if isinstance(ellipsis, str) and ellipsis else text[:max]


def abbrtask(name: str, max: int) -> str:  # noqa: A002 - Celery's signature
    """Shorten a task name to about `max` characters by abbreviating its module."""
    if len(name) <= max:
        return name
    module, _, function = name.rpartition(".")
    return f"{abbr(module, max - len(function) - 3, False)}[.]{function}"


def indent(text: str, indent: int = 0, sep: str = "\n") -> str:
    """Indent every line by `indent` spaces."""
    return sep.join(" " * indent + line for line in text.split(sep))


def join(lines: list[str], sep: str = "\n") -> str:
    """Join the non-empty lines."""
    return sep.join(line for line in lines if line)


def pluralize(count: float, text: str, suffix: str = "s") -> str:
    """Return `text`, with `suffix` appended unless `count` is 1."""
    return text if count == 1 else text + suffix


def str_to_list(text: str | list[str]) -> list[str]:
    """Split a comma-separated string. A list is returned unchanged."""
    return text.split(",") if isinstance(text, str) else text
