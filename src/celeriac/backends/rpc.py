"""`RpcBackend` under the import path that Celery uses."""

from __future__ import annotations

from celeriac.adapters.amqp.rpc.backend import RpcBackend

__all__ = ["RpcBackend"]
