"""Facts about this machine."""

from __future__ import annotations

import sys

if sys.platform == "win32":
    from celeriac._core.system.windows import machine as _side
else:
    from celeriac._core.system.posix import machine as _side

SYSTEM_NAME = _side.SYSTEM_NAME
"""Such as "Linux" or "Windows", for messages."""
BOOT_ID = _side.BOOT_ID
"""An id that changes at every boot of the machine, or "unknown"."""
now = _side.now
"""Return seconds on a clock that all processes share. It is monotonic, or the wall clock if `BOOT_ID` is unknown."""

network_file_system = _side.network_file_system
load_average = _side.load_average
