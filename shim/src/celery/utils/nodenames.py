"""Helpers for node names such as ``worker1@host``."""

from __future__ import annotations

import os
import socket
from functools import cache

from celeriac import Exchange, Queue
from celeriac.cli.node_name import node_name

__all__ = ["anon_nodename", "default_nodename", "gethostname", "host_format", "nodename", "nodesplit", "worker_direct"]

gethostname = cache(socket.gethostname)


def nodename(name: str, hostname: str) -> str:
    """Join a name and a host into a node name."""
    return f"{name}@{hostname}"


def nodesplit(name: str) -> tuple[str | None, str]:
    """Split a node name into name and host. The name is None if there is no @."""
    first, at, host = name.partition("@")
    return (first, host) if at else (None, name)


def default_nodename(hostname: str | None, default_name: str = "celery") -> str:
    """Return a full node name, using defaults for the missing parts of `hostname`."""
    name, host = nodesplit(hostname or "")
    return nodename(name or default_name, host or gethostname())


def anon_nodename(hostname: str | None = None, prefix: str = "gen") -> str:
    """Return a node name for a process that is not a worker."""
    return nodename(f"{prefix}{os.getpid()}", hostname or gethostname())


def host_format(template: str, host: str | None = None) -> str:
    """Expand ``%h``, ``%n`` and ``%d`` in a node name template."""
    return node_name(template, host or gethostname())


def worker_direct(hostname: str | Queue) -> Queue:
    """Return the queue dedicated to one worker (see the `worker_direct` setting)."""
    if isinstance(hostname, Queue):
        return hostname
    return Queue(f"{hostname}.dq2", Exchange("C.dq2", type="direct"), hostname, auto_delete=True)
