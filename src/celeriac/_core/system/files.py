"""File locks, files without a name, and files that other processes have open."""

from __future__ import annotations

import sys

if sys.platform == "win32":
    from celeriac._core.system.windows import files as _side
else:
    from celeriac._core.system.posix import files as _side

lock_file = _side.lock_file
"""Lock or unlock a whole file as `fcntl.flock` does. The lock belongs to the open file, and does not prevent I/O."""
# The modes of `lock_file`.
SHARED = _side.SHARED
EXCLUSIVE = _side.EXCLUSIVE
UNLOCK = _side.UNLOCK
# The modes of `lock_file` that raise `BlockingIOError` instead of waiting.
TRY_SHARED = _side.TRY_SHARED
TRY_EXCLUSIVE = _side.TRY_EXCLUSIVE

# Read and write at an offset, as `os.pread` and `os.pwrite` do.
read_at = _side.read_at
write_at = _side.write_at

anonymous_file = _side.anonymous_file
descriptor_count = _side.descriptor_count
is_range_locked = _side.is_range_locked
is_world_readable = _side.is_world_readable
lock_range = _side.lock_range
open_for_appending = _side.open_for_appending
open_or_create = _side.open_or_create
retry_if_in_use = _side.retry_if_in_use
wait_for_pipe = _side.wait_for_pipe
