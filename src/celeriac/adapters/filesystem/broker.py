"""The file system broker: ``filesystem://`` with Celery's folder options, or ``filesystem:///path``.

A waiting message is the file ``TIME_ID.QUEUE.msg``, as in Celery. Celeriac appends the priority, the due time and the
number of deliveries to ``ID``. A consumer claims a file by renaming it into the folder ``.celeriac-claimed``. The lease
ends at the time in the new name, or at the file's modification time if that is later.
"""

from __future__ import annotations

import fcntl
import math
import os
import re
import shutil
import threading
import time
import uuid
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import unquote

from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.base.queues import QueueItem, Received, Traits
from celeriac.adapters.base.simple_broker import SimpleBroker
from celeriac.adapters.filesystem.backend import FileBackend
from celeriac.adapters.filesystem.files import classify, write_atomically
from celeriac.model.errors import CeleriacError
from celeriac.model.message import Depth
from celeriac.model.urls import parse_url

_TRAITS = Traits(
    "filesystem", "process", ordered=True, priorities=True, delay_max_s=math.inf, detects_lost_leases=True, poll_s=0.1
)
_NAME = re.compile(r"(?P<stem>[^.]+?)(?:-p(?P<level>\d)-d(?P<due>\d+)-n(?P<deliveries>\d+))?\.(?P<queue>.+)\.msg")
_CLAIM = re.compile(r"(?P<until>\d+)~\w+~(?P<name>.+)")
_BACKLOG = 1000
_BACKLOG_S = 1.0
"""A listing with more than `_BACKLOG` ready messages is used for this long, because listing is then the main cost."""
_UNWRITTEN_S = 10.0
"""An empty file that is younger than this is still being written by Celery."""


class _File(NamedTuple):
    """The parts of a file name, in the order of delivery."""

    rank: int
    stem: str
    due_ms: int
    deliveries: int
    queue: str
    name: str

    @classmethod
    def parse(cls, name: str) -> _File | None:
        found = _NAME.fullmatch(name)
        if found is None:
            return None
        level, due_ms, deliveries = int(found["level"] or 5), int(found["due"] or 0), int(found["deliveries"] or 0)
        return cls(-level, found["stem"], due_ms, deliveries, found["queue"], name)


def _name(stem: str, level: int, due_ms: int, deliveries: int, queue: str) -> str:
    return f"{stem}-p{level}-d{due_ms}-n{deliveries}.{queue}.msg"


def _escape(queue: str) -> str:
    return re.sub(r"[%/\0\n]", lambda found: f"%{ord(found[0]):02X}", queue)


class FileBroker(SimpleBroker):
    """Queues in folders, which are created if necessary. Machines that share them need synchronized clocks.

    Messages are taken from ``data_folder_in`` and published to ``data_folder_out``. With ``store_processed``, finished
    messages are moved to ``processed_folder``. Without a ``state_backend``, the state is kept beside the messages.
    """

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        parsed, base = parse_url(url), Path(options.get("base_dir") or Path.cwd())
        if parsed.host not in {None, "localhost"}:
            raise StoreMisconfigured("broker_url: write filesystem:///path, or filesystem:// and set data_folder_in")
        both = f"/{parsed.path}" if parsed.path else None
        self._in = base / (options.get("data_folder_in") or both or "data_in")
        self._out = base / (options.get("data_folder_out") or both or "data_out")
        self._claimed = self._in / ".celeriac-claimed"
        self._processed = (
            base / options.get("processed_folder", "processed") if options.get("store_processed") else None
        )
        self._backlogs: dict[str, tuple[float, list[_File]]] = {}
        self._stamp_ns, self._stamping = 0, threading.Lock()
        # A producer and its consumer may have the two folders swapped, and machines may mount them elsewhere.
        home, namespace = min(self._in, self._out), ""
        if options.get("state") is None:
            options, namespace = {**options, "state": FileBackend((home / ".celeriac-state").as_uri(), {})}, "files"
        super().__init__(url, options, _TRAITS, f"filesystem://{home}", namespace)

    def _connect(self) -> None:
        self._stamping = threading.Lock()
        for folder in (self._claimed, self._out, self._processed):
            if folder is not None:
                folder.mkdir(parents=True, exist_ok=True)

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        return classify(exc)

    def _write(self, folder: Path, queue: str, message: QueueItem) -> None:
        with self._stamping:
            now_ns = self._stamp_ns = max(time.time_ns(), self._stamp_ns + 1)
        due_ms = math.ceil(now_ns / 1e6 + message.delay_s * 1000) if message.delay_s else 0
        stem = f"{now_ns // 10**6}_{now_ns % 10**6:06}{uuid.uuid4().hex[:16]}"
        write_atomically(folder / _name(stem, message.level, due_ms, 0, _escape(queue)), message.data)

    def _send(self, queue: str, messages: Sequence[QueueItem]) -> None:
        for message in messages:
            self._write(self._out, queue, message)

    def _move(self, queue: str, handle: Any, target: str, message: QueueItem) -> bool:
        if not (self._claimed / handle).exists():
            return False
        self._write(self._in, target, message)
        (self._claimed / handle).unlink(missing_ok=True)
        return True

    def _waiting(self, queue: str) -> list[_File]:
        escaped = _escape(queue)
        ending = f".{escaped}.msg"
        files = (_File.parse(name) for name in os.listdir(self._in) if name.endswith(ending))
        return sorted(file for file in files if file is not None and file.queue == escaped)

    def _ready(self, queue: str) -> list[_File]:
        now_ms = time.time() * 1000
        return [file for file in self._waiting(queue) if file.due_ms <= now_ms]

    def _claims_in(self, queue: str) -> list[re.Match[str]]:
        found = (_CLAIM.fullmatch(name) for name in os.listdir(self._claimed))
        return [each for each in found if each and each["name"].partition(".")[2] == f"{_escape(queue)}.msg"]

    def _receive(self, queue: str, limit: int, lease_s: float, wait_s: float) -> Sequence[Received]:
        now = time.time()
        for claim in self._claims_in(queue):
            with suppress(FileNotFoundError):  # its owner or another consumer was faster
                if int(claim["until"]) < now * 1000 and (self._claimed / claim[0]).stat().st_mtime < now:
                    self._release(queue, [claim[0]])
        listed_at, files = self._backlogs.pop(queue, (0.0, []))
        if len(files) < _BACKLOG or time.monotonic() > listed_at + _BACKLOG_S:
            listed_at, files = time.monotonic(), self._ready(queue)[::-1]
        got: list[Received] = []
        while files and len(got) < limit:
            with suppress(FileNotFoundError):  # another consumer was faster
                got += self._claim(files.pop(), lease_s)
        self._backlogs[queue] = listed_at, files
        return got

    def _claim(self, file: _File, lease_s: float) -> list[Received]:
        path = self._in / file.name
        with path.open("rb") as opened:
            if file.name.startswith(f"{file.stem}."):  # Celery writes in place, under a lock
                try:
                    fcntl.flock(opened, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    return []
            data = opened.read()
        if not data and time.time() < path.stat().st_mtime + _UNWRITTEN_S:
            return []
        name = _name(file.stem, -file.rank, 0, file.deliveries + 1, file.queue)
        handle = f"{math.ceil((time.time() + lease_s) * 1000)}~{uuid.uuid4().hex[:8]}~{name}"
        path.rename(self._claimed / handle)
        return [Received(handle, data, file.deliveries + 1)]

    def _ack(self, queue: str, handles: Sequence[Any]) -> Collection[Any]:
        lost: list[Any] = []
        for handle in handles:
            try:
                if self._processed is None:
                    (self._claimed / handle).unlink()
                else:
                    shutil.move(self._claimed / handle, self._processed / handle.split("~", 2)[2])
            except FileNotFoundError:
                lost.append(handle)
        return lost

    def _renew(self, queue: str, handles: Sequence[Any], lease_s: float) -> Collection[Any]:
        until, lost = time.time() + lease_s, list[Any]()
        for handle in handles:
            try:
                os.utime(self._claimed / handle, (until, until))
            except FileNotFoundError:
                lost.append(handle)
            except PermissionError:  # only its owner may set a file's times, so replace it with a copy of our own
                write_atomically(self._claimed / handle, (self._claimed / handle).read_bytes())
                os.utime(self._claimed / handle, (until, until))
        return lost

    def _release(self, queue: str, handles: Sequence[Any]) -> None:
        for handle in handles:
            with suppress(FileNotFoundError):
                (self._claimed / handle).rename(self._in / handle.split("~", 2)[2])

    def _count(self, queue: str) -> Depth:
        now_ms, waiting = time.time() * 1000, self._waiting(queue)
        delayed = sum(file.due_ms > now_ms for file in waiting)
        return Depth(queue, len(waiting) - delayed, delayed, len(self._claims_in(queue)))

    def _purge(self, queue: str) -> int:
        count = 0
        for file in self._waiting(queue):
            with suppress(FileNotFoundError):
                (self._in / file.name).unlink()
                count += 1
        return count

    def _peek(self, queue: str, limit: int) -> Sequence[bytes]:
        found: list[bytes] = []
        for file in self._ready(queue)[:limit]:
            with suppress(FileNotFoundError):
                found.append((self._in / file.name).read_bytes())
        return found

    def _queues(self) -> Iterable[str]:
        names = [*os.listdir(self._in), *os.listdir(self._claimed)]
        return {unquote(file.queue) for file in map(_File.parse, names) if file is not None}
