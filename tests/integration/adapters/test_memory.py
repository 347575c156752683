"""``memory://`` and the sandbox in a process that cannot create any file."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

PROGRAM = """
import os, socket, sys
if sys.argv[1] == "gevent":
    from gevent import monkey
    monkey.patch_all()

attempts = []
WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT

def refuse(*what):
    attempts.append(what)
    raise PermissionError(30, "Read-only file system")

def audit(event, args):
    if event == "open" and not isinstance(args[0], int) and args[2] & WRITING and args[0] != os.devnull:
        refuse(event, args)
    if event == "socket.bind" and isinstance(args[1], (str, bytes)):
        refuse(event, args)
    if event == "os.mkdir" or (event == "sqlite3.connect" and args[0] != ":memory:"):
        refuse(event, args)

sys.addaudithook(audit)
os.mkfifo = refuse  # it has no audit event

from concurrent.futures import ThreadPoolExecutor
from celeriac import Celeriac, chord
from celeriac.testing import Sandbox
from celeriac.testing.worker import start_worker

app = Celeriac("nodisk", broker="memory://", backend="memory://")

@app.task
def total(numbers):
    return sum(numbers)

with Sandbox(app) as sandbox:
    later = total.apply_async(([1, 2],), countdown=3600)
    sandbox.advance(3600)
    print(later.get(), chord([total.s([1]), total.s([3])])(total.s()).get())

with start_worker(app, perform_ping_check=False), ThreadPoolExecutor(4) as threads:
    print(sum(threads.map(lambda number: total.delay([number]).get(timeout=30), range(20))))
    print(len(app.control.ping(timeout=30, limit=1)))
print(attempts)
"""


@pytest.mark.parametrize("concurrency", ["threads", "gevent"])
def test_the_sandbox_and_a_worker_in_memory_need_no_writable_disk(tmp_path: Path, concurrency: str) -> None:
    command = [sys.executable, "-B", "-c", PROGRAM, concurrency]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout.splitlines() == ["3 4", "190", "1", "[]"], done.stderr
    assert not list(tmp_path.iterdir())
