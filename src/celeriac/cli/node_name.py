"""Expansion of node name templates such as ``-n w1@%h``."""

from __future__ import annotations

import re

from celeriac._core.model.node_names import WORKER_NAME, full_node_name


def node_name(template: str | None, host: str, default_name: str = WORKER_NAME) -> str:
    """Expand a node name template, and complete it as `full_node_name` does.

    ``%h`` is the full host name, ``%n`` its first component, ``%d`` its domain and ``%%`` a percent sign. On
    the host ``box.example.org``, ``w1@%n`` becomes ``w1@box``.
    """
    first, _, domain = host.partition(".")
    values = {"%h": host, "%n": first, "%d": domain, "%%": "%"}
    text = re.sub("%[hnd%]", lambda code: values[code[0]], template or "")
    return full_node_name(text, host, default_name)
