"""The scheduler with many crontab entries, side by side with Celery's beat on Redis.

`python -m bench.beat [--entries 20000] [--runs 3] [--celery PYTHON]` prints the medians and their ratios. None of the
crontabs is due during a run; one more entry is due twenty times a second. Start-up is the CPU time until its first
send, with an empty state; a tick is the CPU time from one of its sends to the next.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from bench.peers import peers_python
from bench.redis_server import BenchError, Server, redis_server

APP = """
import json, os, resource, time
from {package} import Celery
from {package}.schedules import crontab
from {package}.signals import after_task_publish

app = Celery("jobs", broker="{url}", timezone="Europe/Berlin")

@app.task(name="job", ignore_result=True)
def job(number): ...

hour = app.now().hour + 2
entries = {{
    f"entry-{{n}}": {{"task": "job", "args": [n], "schedule": crontab(n % 60, (hour + n // 60 % 20) % 24, n // 1200 % 7)}}
    for n in range({entries})
}}
app.conf.beat_schedule = {{**entries, "often": {{"task": "job", "args": [0], "schedule": 0.05}}}}
times = {{}}

@after_task_publish.connect
def sent(**_):
    now = time.process_time()
    # Runs that have piled up during the start are sent together, so counting begins a second later.
    times.setdefault("start", (now, time.monotonic()))
    if time.monotonic() > times["start"][1] + 1:
        times.setdefault("ticks", []).append(now)
    if len(times.get("ticks", ())) > 20:
        memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
        with open("figures.json", "w") as out:
            json.dump([times["start"][0], (now - times["ticks"][0]) / 20 * 1000, memory], out)
        os._exit(0)
"""
FIGURES = ("start-up, CPU s", "tick, CPU ms", "peak memory, MiB")


def measure(python: str, package: str, server: Server, entries: int) -> list[float]:
    """One run of one scheduler: its `FIGURES`."""
    server.flush()
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "jobs.py").write_text(APP.format(package=package, url=server.url, entries=entries))
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
        command = [python, "-m", package, "-A", "jobs", "beat"]
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, timeout=600, check=False)
        if done.returncode:
            raise BenchError(f"{package} beat failed: {done.stderr.decode()[-1000:]}")
        return json.loads(Path(folder, "figures.json").read_text())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--entries", type=int, default=20_000)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--celery", help="a Python that has celery[redis]; by default one is installed")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, redis_server(Path(folder)) as server:
        pythons = {"celeriac": sys.executable}
        pythons["celery"] = options.celery or peers_python()
        runs = [
            [measure(python, package, server, options.entries) for package, python in pythons.items()]
            for _ in range(options.runs)
        ]
    print(f"{options.entries} entries".ljust(20), *(name.rjust(10) for name in (*pythons, "ratio")))
    for index, figure in enumerate(FIGURES):
        ours, theirs = (statistics.median(run[system][index] for run in runs) for system in range(2))
        print(figure.ljust(20), f"{ours:10.2f} {theirs:10.2f} {theirs / ours:10.1f}")


if __name__ == "__main__":
    main()
