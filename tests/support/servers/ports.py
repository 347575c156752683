"""Free ports for the servers of tests. This module needs only the standard library."""

from __future__ import annotations

import itertools
import os
import random
import socket

_EACH = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % 10
_PORTS = range(10_000 + 2_000 * _EACH, 12_000 + 2_000 * _EACH)
"""Below those that the kernel gives to outgoing connections, and others for each process that runs tests beside us: a server
that is restarted finds its port free."""
_IN_TURN = itertools.cycle(random.sample(_PORTS, len(_PORTS)))
"""Servers that get their ports before any of them starts must not draw the same."""


def free_port(*, and_above: int = 0) -> int:
    """A port that nobody listens on now, nor on the one that is `and_above` higher."""
    while True:
        port = next(_IN_TURN)
        if all(_is_free(each) for each in {port, port + and_above}):
            return port


def _is_free(port: int) -> bool:
    with socket.socket() as sock:
        try:
            sock.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True
