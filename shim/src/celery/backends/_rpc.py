"""The class of ``app.backend`` for ``rpc://`` on RabbitMQ."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

from celeriac.result.backend import STORE_CLASSES, ResultStore
from celery.backends import base  # noqa: F401 - it extends `ResultStore`


class RPCBackend(ResultStore):
    """Results that are sent to the caller as replies."""

    _alternatives: ClassVar[Mapping[str, str]] = dict.fromkeys(
        ("destination_for", "on_out_of_band_result", "on_reply_declare", "revive"),
        "Celeriac does not provide it; pass the task's request to store_result(), and wait with the result's get()",
    )
    persistent = False

    def poll(self, task_id: str, backlog_limit: int = 1000) -> dict[str, Any]:
        """Return what `get_task_meta` does."""
        return self.get_task_meta(task_id)


STORE_CLASSES["rpc"] = RPCBackend
