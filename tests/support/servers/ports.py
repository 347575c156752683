"""Free ports for the servers of tests. This module needs only the standard library."""

from __future__ import annotations

import itertools
import os
import random
import socket

_PROCESS_INDEX = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % 10
_PORTS = range(10_000 + 2_000 * _PROCESS_INDEX, 12_000 + 2_000 * _PROCESS_INDEX)
"""A separate range for each test process, below the ephemeral ports, so a restarted server finds its port free."""
_PORT_CYCLE = itertools.cycle(random.sample(_PORTS, len(_PORTS)))
"""Ports are handed out in turn, so that servers that have not started yet get different ones."""


def free_port(*, and_above: int = 0) -> int:
    """Return a free port for which ``port + and_above`` is also free."""
    while True:
        port = next(_PORT_CYCLE)
        if all(_is_free(candidate) for candidate in {port, port + and_above}):
            return port


def _is_free(port: int) -> bool:
    with socket.socket() as sock:
        try:
            sock.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True
