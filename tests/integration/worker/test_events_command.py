"""``celeriac events``, as users start it."""

from __future__ import annotations

import json
import os
import pty
import re
import shutil
import signal
import subprocess
import sys
import termios
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from types import ModuleType

import pytest

from celeriac._core.control.messages import control_topic, decode_request
from support.paths import APPS
from support.waiting import eventually

pytestmark = pytest.mark.slow

Watch = Callable[..., "Watching"]


class Watching:
    """One ``celeriac events`` and what it has written."""

    def __init__(self, folder: Path, *options: str, terminal: int | None = None) -> None:
        self._log = folder / "events.log"
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "celeriac", "-A", "event_jobs", "events", *options],
                cwd=folder,
                stdout=log if terminal is None else terminal,
                stdin=subprocess.DEVNULL if terminal is None else terminal,
                stderr=subprocess.STDOUT,
            )

    def output(self) -> str:
        """All so far."""
        return self._log.read_text(errors="replace")

    def end(self) -> int:
        """Ctrl-C; the exit code."""
        self.process.send_signal(signal.SIGINT)
        return self.process.wait(20)


@pytest.fixture
def tasks(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    shutil.copy(APPS / "event_jobs.py", folder / "event_jobs.py")
    monkeypatch.syspath_prepend(str(folder))
    sys.modules.pop("event_jobs", None)
    import event_jobs as module

    yield module
    module.app.close()
    sys.modules.pop("event_jobs", None)


@pytest.fixture
def watch(folder: Path, tasks: ModuleType) -> Iterator[Watch]:
    made: list[Watching] = []

    def start(*options: str, terminal: int | None = None) -> Watching:
        made.append(Watching(folder, *options, terminal=terminal))
        return made[-1]

    yield start
    for watching in made:
        if watching.process.poll() is None:
            watching.process.kill()
            watching.process.wait(10)


def say_until_seen(tasks: ModuleType, seen: Callable[[], object], kind: str = "worker-heartbeat") -> None:
    """Nothing tells when another process has begun to listen."""

    def said() -> object:
        tasks.app.events.Dispatcher(hostname="w1@h").send(
            kind, freq=2.0, active=3, processed=7, loadavg=[0.1, 0.2, 0.3]
        )
        return seen()

    eventually(said, 20)


def test_dump_prints_one_line_per_event_until_ctrl_c(tasks: ModuleType, watch: Watch):
    watching = watch("--dump")
    say_until_seen(tasks, lambda: "processed" in watching.output())
    first, second, *_ = watching.output().splitlines()
    assert first == "-> evdump: starting capture..."
    assert re.match(r"w1@h \[.*\+00:00\] heartbeat: active=3, clock=\d+, freq=2.0, loadavg=", second)
    assert watching.end() == 0


def test_dump_with_json_prints_one_object_per_event(tasks: ModuleType, watch: Watch):
    watching = watch("--dump", "--json", "--only", "task.failed")
    say_until_seen(tasks, watching.output, "task-failed")
    event = json.loads(watching.output().splitlines()[0])
    assert (event["type"], event["hostname"]) == ("task-failed", "w1@h")


def test_a_custom_camera_receives_snapshots(tasks: ModuleType, watch: Watch, folder: Path):
    (folder / "film.py").write_text(
        "from celeriac.events.snapshot import Polaroid\n"
        "class Camera(Polaroid):\n"
        "    def on_shutter(self, state):\n"
        "        print('picture of', sorted(state.workers), flush=True)\n"
    )
    watching = watch("--camera", "film.Camera", "--freq", "0.05")
    say_until_seen(tasks, lambda: "picture of ['w1@h']" in watching.output())
    assert watching.end() == 0


@pytest.mark.parametrize("camera", ["film", "nowhere.Camera", "celeriac.events.snapshot.Nikon"])
def test_a_camera_that_is_not_there_is_refused(watch: Watch, camera: str):
    watching = watch("--camera", camera)
    assert watching.process.wait(20) == 2
    assert f"--camera {camera}" in watching.output()


def test_a_table_needs_a_terminal(watch: Watch):
    watching = watch()
    assert watching.process.wait(20) == 2
    assert "--dump" in watching.output()


def test_keys_select_a_task_and_show_revoke_or_limit_it(tasks: ModuleType, watch: Watch, monkeypatch):
    monkeypatch.setenv("COLUMNS", "160")
    monkeypatch.setenv("TERM", "xterm")
    ours, theirs = pty.openpty()
    os.set_blocking(ours, False)
    watching = watch("--freq", "0.2", terminal=theirs)
    shown = bytearray()

    def shows(text: str) -> bool:
        with suppress(BlockingIOError):
            while True:
                shown.extend(os.read(ours, 65536))
        return text.encode() in shown

    def press(keys: str, text: str) -> None:
        os.write(ours, keys.encode())
        eventually(lambda: shows(text), what=text)

    say_until_seen(tasks, lambda: shows("w1@h"))
    waiting = tasks.add.delay(2, 3)
    events = tasks.app.events.Dispatcher(hostname="w1@h")
    events.send("task-received", uuid=waiting.id, name="event_jobs.add", args="(2, 3)")
    events.send("task-failed", uuid="failed-id", exception="KeyError()", traceback="line one\nline two")
    eventually(lambda: shows("failed-id"))
    press("jt", "line two")
    press("\x1b[Bi", "args: (2, 3)")
    press("r", "No result.")
    with closing(tasks.app._celeriac.producer.broker().bus.subscribe([control_topic("celery")])) as requests:
        press("l10/x\x7fm\n", "No worker answered.")
        ((_, request),) = requests.receive(10)
    assert decode_request(request, ["json"]).arguments == {"task_name": "event_jobs.add", "rate_limit": "10/m"}
    press("c", f"Revoke {waiting.id}? (y/n)")
    assert waiting.state == "PENDING"
    press("y", f"Revoked {waiting.id}.")
    assert waiting.state == "REVOKED"
    os.write(ours, b"q")
    eventually(lambda: shows("") and watching.process.poll() is not None)
    assert watching.process.returncode == 0
    assert termios.tcgetattr(theirs)[3] & termios.ECHO
    os.close(ours)
    os.close(theirs)


def test_the_live_table_shows_an_online_worker(tasks: ModuleType, watch: Watch):
    ours, theirs = pty.openpty()
    os.set_blocking(ours, False)
    watching = watch("--freq", "0.05", terminal=theirs)
    shown = bytearray()

    def has_worker() -> bool:
        with suppress(BlockingIOError):
            while True:
                shown.extend(os.read(ours, 65536))
        return b"w1@h" in shown and b"online" in shown

    say_until_seen(tasks, has_worker)
    assert watching.end() == 0
    os.close(ours)
    os.close(theirs)
