"""Detaching a process, changing its user, and supervising others. These work only where `CAN_FORK` is true."""

from __future__ import annotations

import sys

if sys.platform == "win32":
    from celeriac._core.system.windows import daemons as _side
else:
    from celeriac._core.system.posix import daemons as _side

change_ids = _side.change_ids
change_owner = _side.change_owner
detach = _side.detach
execute = _side.execute
group_id = _side.group_id
own_groups = _side.own_groups
own_ids = _side.own_ids
primary_group = _side.primary_group
reap_exited = _side.reap_exited
start_session = _side.start_session
take_ids = _side.take_ids
unpatched_fork = _side.unpatched_fork
user_id = _side.user_id
