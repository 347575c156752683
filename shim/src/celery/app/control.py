"""Remote control."""

from typing import Any

from celeriac.app.control import Control, Inspect

__all__ = ["Control", "Inspect", "flatten_reply"]


def flatten_reply(reply: list[dict[str, Any]]) -> dict[str, Any]:
    """Merge the replies of a broadcast into one mapping by node name."""
    return {node: answer for one in reply for node, answer in one.items()}
