"""`RedisBackend` under the import path that Celery uses."""

from __future__ import annotations

from celeriac.adapters.redis.backend import RedisBackend

__all__ = ["RedisBackend"]
