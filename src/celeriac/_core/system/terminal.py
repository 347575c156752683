"""The standard streams and the keyboard."""

from __future__ import annotations

import sys

if sys.platform == "win32":
    from celeriac._core.system.windows import terminal as _side
else:
    from celeriac._core.system.posix import terminal as _side

is_output_closed = _side.is_output_closed
keyboard = _side.keyboard
prepare_streams = _side.prepare_streams
