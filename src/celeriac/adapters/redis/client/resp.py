"""The RESP implementation in use: hiredis if it is installed, otherwise a slower one in pure Python."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from hiredis import HiredisError, PushNotification, Reader, pack_command
else:
    try:
        from hiredis import HiredisError, PushNotification, Reader, pack_command
    except ImportError:
        from celeriac.adapters.redis.client.pure_resp import HiredisError, PushNotification, Reader, pack_command

__all__ = ["HiredisError", "PushNotification", "Reader", "pack_command"]
