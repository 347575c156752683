"""The error for AMQP protocol violations."""

from __future__ import annotations

from celeriac._core.model.errors import DecodeError


class ProtocolError(DecodeError):
    """The peer sent invalid AMQP 0-9-1 or exceeded a negotiated limit. The connection is no longer usable."""
