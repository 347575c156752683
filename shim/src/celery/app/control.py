"""Remote control."""

from functools import cached_property
from typing import Any

from celeriac.app.control import Control, Inspect
from celery._attributes import extends

__all__ = ["Control", "Inspect", "flatten_reply"]


def flatten_reply(reply: list[dict[str, Any]]) -> dict[str, Any]:
    """Merge the replies of a broadcast into one mapping by node name."""
    return {node: answer for one in reply for node, answer in one.items()}


@extends(Control)
class _Control:
    @cached_property
    def mailbox(self: Any) -> Any:
        """The `kombu.pidbox.Mailbox` through which workers on Redis and RabbitMQ can be reached."""
        from kombu.pidbox import Mailbox

        conf = self.app.conf
        formats = {"accept": conf["accept_content"], "serializer": conf["task_serializer"]}
        return Mailbox(conf["control_exchange"] or "celery", type="fanout", **formats)


@extends(Inspect)
class _Inspect:
    _request = Inspect._ask  # noqa: SLF001 - programs send their own commands with it
