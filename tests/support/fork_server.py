"""A process that imports Celeriac once, and then forks a copy for each ``python -m MODULE`` that a test starts.

Usage: ``python fork_server.py DESCRIPTOR MODULE...``. It imports the modules, and answers each line of JSON on that
socket with one line until the socket closes. `support.processes` is its client.

The fork server of `multiprocessing` cannot do this job: its children skip the exit handlers, and a worker behaves
differently in them.
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import runpy
import socket
import sys
import time
from typing import Any


def serve(descriptor: int) -> dict[str, Any]:
    """Answer requests. This returns only in a forked child, with the request that the child has to run."""
    with socket.socket(fileno=descriptor) as connection, connection.makefile() as requests:
        for line in requests:
            request = json.loads(line)
            if "poll" in request:
                pid, status = os.waitpid(request["poll"], os.WNOHANG)
                reply = os.waitstatus_to_exitcode(status) if pid else None
            else:
                reply = fork_session()
                if reply == 0:
                    return request
            connection.sendall(f"{json.dumps(reply)}\n".encode())
    os._exit(0)


def fork_session() -> int:
    """Like `os.fork`, but return only once the child leads a session, so that its group can be signalled."""
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.setsid()
    os.close(writer)
    os.read(reader, 1)
    os.close(reader)
    return pid


def run(request: dict[str, Any]) -> None:
    """Give this process the state of a new interpreter with the requested command line, and run that."""
    append = os.O_WRONLY | os.O_APPEND
    for target, (path, flags) in enumerate(zip(request["streams"], (os.O_RDONLY, append, append), strict=True)):
        descriptor = os.open(path, flags)
        os.dup2(descriptor, target)
        os.close(descriptor)
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    time.tzset()
    folders = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    sys.path[:0] = map(os.path.abspath, [os.curdir, *folders])
    importlib.invalidate_caches()
    _, module, *arguments = request["arguments"]
    sys.orig_argv = [sys.executable, *request["arguments"]]
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    del sys.path[0]  # this folder
    for name in sys.argv[2:]:
        importlib.import_module(name)
    gc.freeze()
    run(serve(int(sys.argv[1])))
