"""Another import path for `celeriac.testing.SentMessage`."""

from __future__ import annotations

from celeriac.testing.sent import SentMessage

__all__ = ["SentMessage"]
