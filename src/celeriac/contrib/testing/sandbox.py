"""Another import path for `celeriac.testing.Sandbox`."""

from __future__ import annotations

from celeriac.testing.sandbox import Sandbox

__all__ = ["Sandbox"]
