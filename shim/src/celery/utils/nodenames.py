"""Helpers for node names such as ``worker1@host``."""

from __future__ import annotations

import os
import socket
from functools import cache

from celeriac import Exchange, Queue
from celery.utils.log import current_process_index
from celery.utils.text import simple_format

NODENAME_DEFAULT, NODENAME_SEP = "celery", "@"
WORKER_DIRECT_EXCHANGE = Exchange("C.dq2", type="direct")
WORKER_DIRECT_QUEUE_FORMAT = "{hostname}.dq2"

gethostname = cache(socket.gethostname)


def nodename(name: str, hostname: str) -> str:
    """Join a name and a host into a node name."""
    return f"{name}@{hostname}"


def nodesplit(name: str) -> tuple[str | None, str]:
    """Split a node name into name and host. The name is None if there is no @."""
    first, at, host = name.partition("@")
    return (first, host) if at else (None, name)


def default_nodename(hostname: str | None, default_name: str = NODENAME_DEFAULT) -> str:
    """Return a full node name, using defaults for the missing parts of `hostname`."""
    name, host = nodesplit(hostname or "")
    return nodename(name or default_name, host or gethostname())


def anon_nodename(hostname: str | None = None, prefix: str = "gen") -> str:
    """Return a node name for a process that is not a worker."""
    return nodename(f"{prefix}{os.getpid()}", hostname or gethostname())


def host_format(s: str, host: str | None = None, name: str | None = None, **extra: str) -> str:
    """Expand ``%h`` (host), ``%n`` (name), ``%d`` (domain), ``%i`` and ``%I`` (process index), and the `extra` keys."""
    host = host or gethostname()
    first, _, domain = host.partition(".")
    index = current_process_index()
    keys = {"h": host, "n": name or first, "d": domain, "i": str(index or 0), "I": f"-{index}" if index else ""}
    return simple_format(s, {**keys, **extra})


def node_format(s: str, name: str, **extra: str) -> str:
    """Expand a template as `host_format` does, with the parts of a node name. ``%p`` is the whole name."""
    short, host = nodesplit(name)
    return host_format(s, host, short or NODENAME_DEFAULT, p=name, **extra)


def worker_direct(hostname: str | Queue) -> Queue:
    """Return the queue dedicated to one worker (see the `worker_direct` setting)."""
    if isinstance(hostname, Queue):
        return hostname
    return Queue(
        WORKER_DIRECT_QUEUE_FORMAT.format(hostname=hostname), WORKER_DIRECT_EXCHANGE, hostname, auto_delete=True
    )
