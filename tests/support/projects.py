"""A copy of a sample project, with its web server, worker and other programs as named processes."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from celeriac import Celeriac
from support.paths import SOURCE
from support.processes import Process, start_python
from support.waiting import SCALE, eventually, limit_s
from support.workers import Worker

_SERVE_WSGI = """
import pathlib, pkgutil, sys
from wsgiref.simple_server import make_server

server = make_server("127.0.0.1", 0, pkgutil.resolve_name(sys.argv[1]))
pathlib.Path("port").write_text(f"{server.server_port}\\n")
server.serve_forever()
"""


class SampleProject:
    """A copy of a project. Its broker and result store are the default file in its folder.

    Args:
        project: The folder to copy.
        folder: Where the copy goes.
        python: The interpreter of its processes.
        environment: Further variables for them.
    """

    def __init__(
        self, project: Path, folder: Path, python: Path | None = None, environment: Mapping[str, str] | None = None
    ) -> None:
        shutil.copytree(project, folder, dirs_exist_ok=True)
        self.folder = folder
        self.python = str(python or sys.executable)
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("CELERY", "DJANGO"))}
        # The run's own PYTHONPATH may select the paths of macOS, or the lowest versions of libraries.
        paths = [SOURCE, folder, *filter(None, [os.environ.get("PYTHONPATH")])]
        self.environment = {**inherited, "PYTHONPATH": os.pathsep.join(map(str, paths)), **(environment or {})}
        self.app = Celeriac("client", broker=f"sqlite:///{folder}/celeriac.db", set_as_current=False)
        self.processes: dict[str, Process] = {}

    def start(self, name: str, *arguments: str) -> None:
        """Start Python with these arguments; its output goes to ``NAME.log``."""
        log = self.folder / f"{name}.log"
        log.write_bytes(b"")
        self.processes[name] = start_python(
            ["-u", *arguments], cwd=self.folder, log=log, env=self.environment, python=self.python
        )

    def start_worker(self, app: str, *options: str, name: str = "worker") -> None:
        """Start a worker without waiting for it. It has one child unless `options` say otherwise."""
        (self.folder / f"{name}.log").write_bytes(b"")
        worker = Worker(
            self.folder,
            "-c",
            "1",
            *options,
            app=app,
            environment=self.environment,
            inherit_environment=False,
            python=self.python,
            log_name=name,
        )
        self.processes[name] = worker.process

    def serve_wsgi(self, application: str) -> None:
        """Serve ``module:attribute``. A server of another kind must write its port and a newline to the file `port`."""
        self.start("server", "-c", _SERVE_WSGI, application)

    def run(self, *arguments: str, code: int = 0) -> str:
        """Run Python to its end with this exit code, and return all that it printed."""
        done = subprocess.run(
            [self.python, *arguments],
            cwd=self.folder,
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=200 * SCALE,
            check=False,
        )
        assert done.returncode == code, done.stdout
        return done.stdout

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text(errors="replace")

    def wait_for(self, condition: Any, within_s: float = 30) -> Any:
        """Wait for a condition, and fail at once if a process ends."""

        def holds() -> Any:
            for name, process in self.processes.items():
                assert process.poll() is None, self.log(name)
            return condition()

        return eventually(holds, within_s)

    def connect(self) -> HTTPConnection:
        file = self.folder / "port"
        self.wait_for(lambda: file.exists() and file.read_text().endswith("\n"))
        return HTTPConnection("127.0.0.1", int(file.read_text()), timeout=limit_s(30 * SCALE))

    def post(self, path: str, body: Any = None, headers: Mapping[str, str] | None = None, status: int = 200) -> Any:
        """Send a request with a JSON body, check its status, and return the answer, decoded if it is JSON."""
        connection = self.connect()
        try:
            connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json", **(headers or {})})
            response = connection.getresponse()
            text = response.read().decode()
        finally:
            connection.close()
        assert response.status == status, f"{text}\n{self.log('server')}"
        return json.loads(text) if "json" in response.getheader("Content-Type", "") else text

    def value(self, task_id: str) -> Any:
        """Return the value of a task, or its exception."""
        result = self.app.AsyncResult(task_id)
        self.wait_for(result.ready)
        return result.result

    def call(self, task: str, *args: Any, **options: Any) -> Any:
        """Send a task from outside the project, and return its value or exception."""
        return self.value(self.app.send_task(task, args, **options).id)

    def __enter__(self) -> SampleProject:  # noqa: PYI034 - typing has Self from 3.11 only
        return self

    def __exit__(self, *_: object) -> None:
        self.app.close()
        for process in self.processes.values():
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait(30)
