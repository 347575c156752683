"""Everything that differs between operating systems: processes, signals, file locks and waiting for sockets.

If every module tested for Linux, macOS or Windows, nobody could tell what a further system needs. Each subject
therefore has an *interface module* here, such as `files.py`, which takes its functions from `posix/` or `windows/`
once, at import. Other packages import only the interface modules, and ask for a capability instead of the name of the
system (docs/design/worker.md). Read `processes.py` first.

The facilities that only Linux has are used only through `posix/`, which has a fallback for the other POSIX systems
beside each of them. Windows has no signals, process groups or Unix sockets, so `signals.py`, `processes.py` and
`channels.py` provide substitutes there.

Only `readings.py` imports psutil, which may be missing. `interpreter.py` has the differences between CPython and PyPy.

Terms
-----

- A *notification* carries no data, and wakes the processes that listen on a *channel*. A *datagram* carries data.
- The range of a file lock is counted in *lock units*, which are blocks of a size that the caller chooses.
"""
