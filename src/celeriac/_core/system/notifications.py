"""Notifications and datagrams between the processes of one user, addressed by a path. Either may get lost."""

from __future__ import annotations

import sys

if sys.platform == "win32":
    from celeriac._core.system.windows import notifications as _side
else:
    from celeriac._core.system.posix import notifications as _side

ChannelListener = _side.ChannelListener
Notifier = _side.Notifier
datagram_receiver = _side.datagram_receiver
datagram_sender = _side.datagram_sender
is_abandoned = _side.is_abandoned
is_bound = _side.is_bound
is_private_dir = _side.is_private_dir
user_runtime_dir = _side.user_runtime_dir
