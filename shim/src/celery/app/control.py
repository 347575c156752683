"""Remote control."""

from celeriac.app.control import Control, Inspect

__all__ = ["Control", "Inspect"]
