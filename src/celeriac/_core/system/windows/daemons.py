"""On Windows, a service manager starts a program in the background and chooses its user."""

from __future__ import annotations

import errno
from typing import Any


def _refuse(*_arguments: object) -> Any:
    raise OSError(errno.ENOSYS, "not available on Windows")


change_ids = change_owner = group_id = own_groups = own_ids = primary_group = take_ids = user_id = _refuse
detach = execute = reap_exited = start_session = unpatched_fork = _refuse
