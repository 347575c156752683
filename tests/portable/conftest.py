"""Tests for every operating system: ``python -m pytest tests/portable``. They need no shell, signals or /proc.

SQLite is always tested. A server is the one that its variable names, which the tests empty; else it is started if it is
installed and this is not Windows. Servers with TLS are never started here: tests/integration has those.
"""

from __future__ import annotations

import os
import sys
import uuid
from pathlib import Path

import pytest
import redis


def _given(server: str) -> str | None:
    url = os.environ.get(variable := f"CELERIAC_TEST_{server.upper()}_URL")
    if url is None and (sys.platform == "win32" or server.endswith("_tls")):
        pytest.skip(f"{variable} names no server")
    return url


@pytest.fixture
def store_url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """The URL of an empty store. Parametrize it indirectly with sqlite, redis, postgres, rabbit, redis_tls or rabbit_tls."""
    server = getattr(request, "param", "sqlite")
    if server == "sqlite":
        return f"sqlite:///{tmp_path / 'celeriac.db'}"
    url = _given(server)
    if url is None:
        return request.getfixturevalue(f"{server}_url")
    if server.startswith("redis"):
        with redis.Redis.from_url(url, socket_keepalive=False) as client:
            client.flushall()
    elif server == "postgres":
        from support.servers.sql import sql

        sql(url, f"CREATE DATABASE {(name := f'test_{uuid.uuid4().hex}')}")
        return f"{url.rpartition('/')[0]}/{name}"
    return url
