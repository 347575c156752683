"""Node names, which have the form ``name@host``."""

from __future__ import annotations

WORKER_NAME = "celery"
"""The default for the part before the @. It matches Celery's, so that Celery tools find these nodes."""


def full_node_name(given: str | None, host: str, default_name: str = WORKER_NAME) -> str:
    """Add the missing parts of a node name. As in Celery, one without an @ is the host: ``w1`` gives ``celery@w1``."""
    name, at, given_host = (given or "").partition("@")
    if not at:
        return f"{default_name}@{name or host}"
    return f"{name or default_name}@{given_host or host}"
