"""The web console on the demo's workflows: `make console`, or `python examples/console_demo.py [FOLDER]`.

It starts three workers and the console on a temporary SQLite file, and keeps sending them the files below a folder
(Python's standard library unless you name another) until Ctrl-C. The tasks are in `survey_service.py`. Warnings go to a
webhook that prints them.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import random
import shlex
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import count, cycle, groupby
from pathlib import Path

from demo import HERE, STDLIB, files_below, stop_worker

from celeriac import chord

FILES_PER_WORKFLOW_MAX = 40
WORKERS = (
    ("-n", "files@demo", "-Q", "files", "-c", "3", "--max-memory-per-child", "200000"),
    ("-n", "exports@demo", "-Q", "exports,slow", "-c", "1"),
    ("-n", "reports@demo", "-Q", "reports", "-P", "threads", "-c", "8", "-B"),
)


class Webhook(BaseHTTPRequestHandler):
    """Stands in for a chat service."""

    def do_POST(self) -> None:
        """Print the text of a warning."""
        warning = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        print(f"Webhook: {warning['text']}", flush=True)
        self.send_response_only(204)
        self.end_headers()


def serve_webhook() -> str:
    """Serve `Webhook` on a free port until the process exits, and return its URL."""
    server = HTTPServer(("127.0.0.1", 0), Webhook)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://127.0.0.1:{server.server_port}/"


def cause_incidents(fixed_file: Path) -> None:
    """Leave the incidents of docs/operating/troubleshooting.md, and the slow tenant and the leak of slow-tasks.md."""
    import survey_service as service

    service.upload.delay("survey.zip")
    with service.app.batch():
        for number in range(400):
            service.statement.delay(f"tenant-{number}" if number % 50 else "globex")
        for number in range(20):
            service.thumbnail.delay(-number - 1)
        for order in range(2000):
            service.export.delay(order, "umbrella" if order % 20 else "acme")
        for order in range(5020):
            service.price.delay(order, "acme" if order % 251 else "initech", str(fixed_file))
    members = [service.price.s(order, "acme", str(fixed_file if order == 3 else HERE)) for order in (1, 2, 3)]
    (chord(members, service.invoice.s()) | service.notify.s()).delay().get(timeout=120, propagate=False)
    deadline = time.monotonic() + 120
    while service.app.operations.queues.get("files").failed <= 5020 and time.monotonic() < deadline:
        time.sleep(0.1)  # a worker may still hold tasks that were sent before the chord
    fixed_file.touch()


def send_work(paths: Sequence[str], console: subprocess.Popen[bytes]) -> None:
    """Send tasks at a rate that rises and falls, for as long as the console runs."""
    import survey_service as service

    app = service.app
    by_folder = groupby(paths, key=lambda path: Path(path).parent)
    folders = [(str(folder), list(files)[:FILES_PER_WORKFLOW_MAX]) for folder, files in by_folder]
    random.shuffle(folders)
    sources = [path for path in paths if path.endswith(".py")] or paths
    for name in ("CHANGES.txt", "docs/index.rst", "setup.cfg"):
        service.verify.delay(name)
    app.send_task("survey.export_csv", ("survey.csv",))  # no worker has this task
    service.notify.apply_async(("reminder",), countdown=3600)
    for tick, (name, files) in zip(count(), cycle(folders)):
        if console.poll() is not None:
            return
        with app.batch():
            for path in random.choices(paths, k=round(14 + 8 * math.sin(tick / 17) + 5 * math.sin(tick / 5))):
                service.survey.delay(path)
            service.count_functions.delay(random.choice(sources if random.random() < 0.8 else paths))
            for order in range(4):
                service.export.delay(2000 + 4 * tick + order, "umbrella")
            for _ in range(3):
                service.statement.delay(f"tenant-{random.randrange(400)}" if random.random() > 0.08 else "globex")
            if tick % 3 == 0:
                service.thumbnail.delay(tick)
            if tick % 6 == 0:
                service.survey_folder(name, files)
            if tick % 25 == 0:
                service.archive.delay(".")
            if tick % 70 == 20:  # a backlog for the chart of queue depth
                for folder, _ in folders[:120]:
                    service.publish.delay({"folder": folder, "lines": 0})
        time.sleep(1)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the workers and the console until Ctrl-C."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n\n")[2])
    parser.add_argument("folder", nargs="?", type=Path, default=STDLIB)
    parser.add_argument("--port", default="5555")
    options = parser.parse_args(arguments)
    paths = [os.path.relpath(path, options.folder) for path in files_below(options.folder)]
    if not paths:
        parser.error(f"there is no file below {options.folder}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="celeriac-demo-") as folder, ExitStack() as running:
        os.environ["SURVEY_STORE"] = f"sqlite:///{folder}/survey.db"
        os.environ["SURVEY_WEBHOOK"] = serve_webhook()
        environment = {
            **os.environ,
            "PYTHONPATH": str(HERE.parent / "src"),
            "SURVEY_FOLDER": str(options.folder.absolute()),
        }

        def start(*words: str, output: int | None = None) -> subprocess.Popen[bytes]:
            command = [sys.executable, "-m", "celeriac", "-A", "survey_service", *words]
            process = subprocess.Popen(command, cwd=HERE, env=environment, stdout=output, stderr=output)
            running.callback(stop_worker, process)
            return process

        for words in WORKERS:
            # One task hangs on purpose, and would hold its worker for the whole grace period.
            start("worker", *words, "--grace=1", output=subprocess.DEVNULL)
        variables = [f"{name}={shlex.quote(environment[name])}" for name in ("SURVEY_STORE", "PYTHONPATH")]
        program = [sys.executable, "-m", "celeriac", "--workdir", str(HERE), "-A", "survey_service"]
        print("To use the command line on this data, paste these lines into another terminal:")
        print(f"  alias celeriac={shlex.quote(' '.join([*variables, shlex.join(program)]))}")
        print("  celeriac failures", flush=True)
        console = start("console", "--port", options.port)
        with suppress(KeyboardInterrupt):
            cause_incidents(Path(folder, "fixed"))
            send_work(paths, console)
            return console.returncode
    return 0


if __name__ == "__main__":
    sys.exit(main())
