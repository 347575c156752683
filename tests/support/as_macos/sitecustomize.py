"""Makes Celeriac take the paths of macOS on Linux, in every interpreter that has this folder on its ``PYTHONPATH``.

The kernel and the libraries stay those of Linux. `sys.platform` is kept, so that psutil works, as it does on a Mac.
"""

import ctypes
import fcntl
import os
import select
import signal

_LINUX_ONLY = (
    (os, ("memfd_create", "pidfd_", "eventfd", "pipe2", "sched_getaffinity", "waitid")),
    (select, ("epoll",)),
    (signal, ("pidfd_", "SIGRTM")),
    (fcntl, ("F_OFD_",)),
)

for _module, _prefixes in _LINUX_ONLY:
    for _name in [name for name in vars(_module) if name.startswith(_prefixes)]:
        delattr(_module, _name)

_system = os.uname()
os.uname = lambda: os.uname_result(("Darwin", *_system[1:]))


def _sysctlbyname(name, text, *_):
    if name != b"kern.bootsessionuuid":
        return -1
    with open("/proc/sys/kernel/random/boot_id", "rb") as file:  # noqa: PTH123 - pathlib is slow to import
        text.value = file.read().strip()
    return 0


ctypes.CDLL.sysctlbyname = staticmethod(_sysctlbyname)
