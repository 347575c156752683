"""An empty store of each kind, for the benchmarks of single features."""

from __future__ import annotations

import contextlib

from celeriac._core.model.ids import random_id
from support.servers.redis import RedisServer
from support.servers.sql import PostgresServer


@contextlib.contextmanager
def empty_store(kind, folder):
    """Yield the URL of an empty store, and a function that returns the CPU seconds of its server."""
    if kind == "sqlite":
        yield f"sqlite:///{folder}/{random_id()}.db", lambda: 0.0
    elif kind == "postgres":
        with PostgresServer(durable=True) as server:
            yield server.new_database(), lambda: 0.0
    else:
        import redis

        server = RedisServer(folder / random_id())
        server.start()
        try:
            info = redis.Redis.from_url(server.url()).info
            yield server.url(), lambda: info()["used_cpu_sys"] + info()["used_cpu_user"]
        finally:
            server.stop()
