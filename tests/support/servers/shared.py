"""One RabbitMQ for all processes of a test run. It lives as long as one of them does, whoever asked for it first."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from celeriac.system.files import EXCLUSIVE, lock_file
from support.servers.rabbit import START_S, Rabbit, RabbitServer, program

_LOOK_S = 0.5
_START_S = START_S + 15.0
"""Of the server and of the process that keeps it."""


@contextmanager
def of_all(folder: Path) -> Iterator[Rabbit]:
    """The server that others with the same folder use, too; started by the first, and by whoever finds it dead."""
    program("rabbitmq-server")
    users, known = folder / "users", folder / "known"
    users.mkdir(parents=True, exist_ok=True)
    mine = users / str(os.getpid())
    with _locked(folder):
        mine.touch()
        server = _read(known)
        if server is None or not server.answers():
            known.unlink(missing_ok=True)
            server = _started(folder, known)
    try:
        yield server
    finally:
        mine.unlink()


def _read(known: Path) -> Rabbit | None:
    return Rabbit(*json.loads(known.read_text())) if known.exists() else None


def _started(folder: Path, known: Path) -> Rabbit:
    log = folder / "keeper.log"
    # Nobody's child: whoever asked first may be killed at any time, and the others go on.
    with log.open("ab") as out:
        subprocess.run(
            ["/bin/sh", "-c", '"$@" &', "sh", sys.executable, __file__, str(folder)],
            env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])},
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=out,
            start_new_session=True,
            check=True,
        )
    ends_at = time.monotonic() + _START_S
    while (server := _read(known)) is None:
        if time.monotonic() > ends_at:
            raise RuntimeError(f"no RabbitMQ for all tests within {_START_S:.0f} s: {log.read_text(errors='replace')}")
        time.sleep(0.05)
    return server


def _keep(folder: Path) -> None:
    """Run a server until nobody is left who uses it."""
    known = folder / "known"
    server = RabbitServer(folder / f"server-{os.getpid()}", {"collect_statistics_interval": 1000})
    server.start()
    told = folder / f"told-{os.getpid()}"
    told.write_text(json.dumps([server.port, server.management_port]))
    told.rename(known)
    try:
        while True:
            time.sleep(_LOOK_S)
            if _is_used(folder):
                continue
            with _locked(folder):
                if _is_used(folder):
                    continue
                known.unlink(missing_ok=True)
                return
    finally:
        server.kill()


def _is_used(folder: Path) -> bool:
    return any(Path("/proc", each.name).exists() for each in (folder / "users").iterdir())


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    with (folder / "lock").open("w") as lock:
        lock_file(lock.fileno(), EXCLUSIVE)
        yield


if __name__ == "__main__":
    _keep(Path(sys.argv[1]))
