"""Expansion of node name templates such as ``-n w1@%h``."""

from __future__ import annotations

from collections.abc import Mapping

DEFAULT_NAME = "celery"
"""The default for the part before the @. It matches Celery's, so that Celery tools find these nodes."""


def node_name(template: str | None, host: str) -> str:
    """Expand a node name template.

    ``%h`` is the full host name, ``%n`` its first component, ``%d`` its domain and ``%%`` a percent sign. The host is
    appended to a name without an @: ``-n w1`` gives ``w1@host``.
    """
    if not template:
        return f"{DEFAULT_NAME}@{host}"
    first, _, domain = host.partition(".")
    text = _expand(template, {"h": host, "n": first, "d": domain})
    if "@" not in text:
        return f"{text}@{host}"
    return f"{DEFAULT_NAME}{text}" if text.startswith("@") else text


def _expand(template: str, values: Mapping[str, str]) -> str:
    """Replace the known %x placeholders in one pass, so that substituted text is not expanded again."""
    parts: list[str] = []
    rest = template
    while rest:
        before, percent, after = rest.partition("%")
        parts.append(before)
        if not percent:
            break
        key, rest = after[:1], after[1:]
        parts.append("%" if key == "%" else values.get(key, f"%{key}"))
    return "".join(parts)
