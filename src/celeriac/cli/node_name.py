"""Expansion of node name templates such as ``-n w1@%h``."""

from __future__ import annotations

import re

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
    values = {"%h": host, "%n": first, "%d": domain, "%%": "%"}
    text = re.sub("%[hnd%]", lambda code: values[code[0]], template)
    if "@" not in text:
        return f"{text}@{host}"
    return f"{DEFAULT_NAME}{text}" if text.startswith("@") else text
