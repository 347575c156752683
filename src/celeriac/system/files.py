"""File locks and files without a name."""

from __future__ import annotations

import sys

if sys.platform == "win32":
    from celeriac.system.windows import files as _side
else:
    from celeriac.system.posix import files as _side

anonymous_file = _side.anonymous_file
lock_range = _side.lock_range
is_range_locked = _side.is_range_locked
