"""A process that imports some libraries once, and then forks a copy for each Python program that a test starts.

Usage: ``python fork_server.py DESCRIPTOR MODULE...``. It imports the modules, and answers each line of JSON on that
socket with one line until the socket closes. Then it kills the children that are left. `support.processes` is its client.

The fork server of `multiprocessing` cannot do this job: its children skip the exit handlers, and a worker behaves
differently in them.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import json
import os
import runpy
import signal
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any


def serve(descriptor: int) -> dict[str, Any]:
    """Answer requests. This returns only in a forked child, with the request that the child has to run."""
    children = set()
    # A client that is killed during a request resets the connection.
    with socket.socket(fileno=descriptor) as connection, connection.makefile() as requests, suppress(ConnectionError):
        for line in requests:
            request = json.loads(line)
            if "poll" in request:
                pid, status = os.waitpid(request["poll"], os.WNOHANG)
                reply = os.waitstatus_to_exitcode(status) if pid else None
                children.discard(pid)
            else:
                reply = fork_session(request["streams"])
                if reply == 0:
                    return request
                children.add(reply)
            connection.sendall(f"{json.dumps(reply)}\n".encode())
    for pid in children:
        os.killpg(pid, signal.SIGKILL)
    os._exit(0)


def fork_session(streams: list[str]) -> int:
    """Like `os.fork`, but return only once the child leads a session, so that its group can be signalled.

    By then it has also opened these paths as its stdin, stdout and stderr.
    """
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.setsid()
        redirect(streams)
    os.close(writer)
    os.read(reader, 1)
    os.close(reader)
    return pid


def redirect(streams: list[str]) -> None:
    append = os.O_WRONLY | os.O_APPEND
    for target, (path, flags) in enumerate(zip(streams, (os.O_RDONLY, append, append), strict=True)):
        descriptor = os.open(path, flags)
        os.dup2(descriptor, target)
        os.close(descriptor)


def run(request: dict[str, Any]) -> None:
    """Give this process the state of a new interpreter with the requested command line, and run that."""
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    time.tzset()
    folders = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    sys.path[:0] = map(os.path.abspath, folders)
    importlib.invalidate_caches()
    sys.orig_argv = [sys.executable, *request["arguments"]]
    run_main(*request["arguments"])


def run_main(target: str, *arguments: str) -> None:
    """Run ``-m MODULE``, ``-c CODE`` or a script as the module ``__main__``."""
    main = sys.modules["__main__"] = ModuleType("__main__")
    if target == "-m":
        sys.path.insert(0, str(Path.cwd()))
        sys.argv = list(arguments)
        runpy.run_module(arguments[0], run_name="__main__", alter_sys=True)
    elif target == "-c":
        sys.path.insert(0, "")
        sys.argv = [target, *arguments[1:]]
        exec(compile(arguments[0], "<string>", "exec", dont_inherit=True), vars(main))
    else:
        script = Path(target).absolute()
        sys.path.insert(0, str(script.resolve().parent))
        sys.argv = [target, *arguments]
        main.__file__ = str(script)
        exec(compile(script.read_bytes(), script, "exec", dont_inherit=True), vars(main))


def spare_modules(modules: dict[str, ModuleType]) -> None:
    """Hide these modules from the interpreter's shutdown, which takes apart each one that it finds.

    That would copy most of the server's memory, and cost more than a short program. The program's own modules, its exit
    handlers and its exit code are not affected.
    """
    for name in modules:
        sys.modules.pop(name, None)


if __name__ == "__main__":
    del sys.path[0]  # this folder
    own_modules = set(sys.modules)
    libraries: dict[str, ModuleType] = {}
    atexit.register(spare_modules, libraries)  # before the handlers of the libraries, so that it runs after them

    gc.disable()
    for name in sys.argv[2:]:
        importlib.import_module(name)

    # A frozen cycle is never collected, and so keeps the libraries alive to the end.
    libraries.update({name: module for name, module in sys.modules.items() if name not in own_modules})
    cycle: list[object] = [libraries]
    cycle.append(cycle)

    gc.freeze()
    gc.enable()
    run(serve(int(sys.argv[1])))
