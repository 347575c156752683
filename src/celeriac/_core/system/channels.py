"""The sockets between the processes of a worker, and the descriptors that they pass to each other.

The descriptor of a socket is closed with `socket.close`, and that of a file with `os.close`.
"""

from __future__ import annotations

import sys

if sys.platform == "win32":
    from celeriac._core.system.windows import channels as _side
else:
    from celeriac._core.system.posix import channels as _side

RECEIVE_NOW = _side.RECEIVE_NOW
"""The flag with which `recv` does not block. Like `poller_of` and ``shutdown(SHUT_RD)``, it needs a socket from
`socket_pair` or `open_socket`."""
SIGNAL_CHECK_MS = _side.SIGNAL_CHECK_MS
"""The longest wait of a main thread in `poller_of`. The handlers of signals that do not end the wait run after it."""
add_reader = _side.add_reader
borrowed = _side.borrowed
descriptor_pair = _side.descriptor_pair
open_socket = _side.open_socket
poller_of = _side.poller_of
receive_message = _side.receive_message
send_message = _side.send_message
socket_pair = _side.socket_pair
