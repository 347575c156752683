"""Host faults: exhausted memory, clock jumps, full disks and corrupt files."""

from __future__ import annotations

import os
import resource
import shutil
import signal
import sqlite3
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from celeriac.exceptions import CeleriacError, WorkerLostError
from support.reruns import never_rerun
from support.scenarios.stage import Background, Stage
from support.waiting import SCALE, eventually, limit_s
from support.workers import Worker, is_alive, lines

_MEGABYTE = 1 << 20

# ---------------------------------------------------------------- memory


def the_kernel_kills_the_leaking_child(stage: Stage, *, room_mb: int) -> None:
    """A task leaks memory in a small cgroup until the OOM killer kills its child process.

    After three kills the task is a dead letter. The node and the main process survive, and other tasks run.
    """
    with _memory_group(room_mb) as group:
        worker = stage.start("-c", "1")
        for pid in worker.tree():
            (group / "cgroup.procs").write_text(str(pid))
        eventually(lambda: len(worker.children) == 1)
        (group / "cgroup.procs").write_text(str(worker.children[0]))
        _leak_is_buried(stage, worker, 2 * room_mb)


def a_watcher_kills_the_leaking_child(stage: Stage, *, size_mb: int) -> None:
    """Like `the_kernel_kills_the_leaking_child`, but a thread kills any child whose RSS exceeds `size_mb`."""
    worker = stage.start("-c", "1")

    def look() -> None:
        for pid in worker.children:
            with suppress(OSError, IndexError):
                pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
                if pages * resource.getpagesize() > size_mb * _MEGABYTE:
                    os.kill(pid, signal.SIGKILL)

    watcher = Background(look, lambda: 0.01)
    try:
        _leak_is_buried(stage, worker, 2 * size_mb)
    finally:
        watcher.stop()


def _leak_is_buried(stage: Stage, worker: Worker, leak_mb: int) -> None:
    jobs = stage.jobs
    node, main = worker.node, worker.process.pid
    # Bound the leak, so that a late kill does not exhaust the machine's memory.
    leaking = jobs.leak.delay(leak_mb * _MEGABYTE, "leaks")
    innocent = [jobs.add.delay(number, 1) for number in range(20)]
    with pytest.raises(WorkerLostError, match="SIGKILL"):
        leaking.get(timeout=40 * SCALE)
    assert len(lines(stage.folder / "leaks")) == 3
    assert [result.get(timeout=10 * SCALE) for result in innocent] == [number + 1 for number in range(20)]
    assert (worker.node, worker.process.pid) == (node, main), stage.logs()
    assert stage.count("dead") == 1


@contextmanager
def _memory_group(room_mb: int) -> Iterator[Path]:
    """Yield a cgroup (v1 or v2) with this memory limit. Skip the test if none can be created."""
    for root, limit in (
        (Path("/sys/fs/cgroup/memory"), "memory.limit_in_bytes"),
        (Path("/sys/fs/cgroup"), "memory.max"),
    ):
        group = root / f"celeriac-test-{os.getpid()}"
        try:
            group.mkdir()
        except OSError:
            continue
        try:
            (group / limit).write_text(str(room_mb * _MEGABYTE))
        except OSError:
            group.rmdir()
            continue
        try:
            yield group
        finally:
            for pid in (group / "cgroup.procs").read_text().split():
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            eventually(lambda group=group: _removed(group))
        return
    pytest.skip("no control group for memory can be made here (needs root)")


def _removed(group: Path) -> bool:
    with suppress(OSError):
        group.rmdir()
    return not group.exists()


def a_task_over_the_memory_limit_is_buried(stage: Stage, *, room_mb: int) -> None:
    """A task that exceeds RLIMIT_AS fails with MemoryError after one run, and other tasks still run."""
    worker = stage.start("-c", "1")
    (child,) = eventually(lambda: worker.children)
    for pid in (worker.process.pid, child):
        pages = int(Path(f"/proc/{pid}/statm").read_text().split()[0])
        limit = pages * resource.getpagesize() + room_mb * _MEGABYTE
        resource.prlimit(pid, resource.RLIMIT_AS, (limit, limit))
    jobs = stage.jobs
    with pytest.raises(MemoryError):
        jobs.leak.delay(4096 * _MEGABYTE, "leaks").get(timeout=30 * SCALE)
    assert jobs.add.delay(1, 1).get(timeout=10 * SCALE) == 2
    assert len(lines(stage.folder / "leaks")) == 1


# ---------------------------------------------------------------- clocks

_CLOCK_C = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

/* What the file CLOCK_OFFSET holds is added to the wall clock, and to it alone. */
static long offset(void) {
    char text[32] = {0};
    const char *path = getenv("CLOCK_OFFSET");
    int fd = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (fd < 0) return 0;
    long value = read(fd, text, sizeof text - 1) > 0 ? atol(text) : 0;
    close(fd);
    return value;
}
int clock_gettime(clockid_t clock, struct timespec *out) {
    int answer = syscall(SYS_clock_gettime, clock, out);
    if (!answer && clock == CLOCK_REALTIME) out->tv_sec += offset();
    return answer;
}
int gettimeofday(struct timeval *restrict out, void *restrict zone) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    out->tv_sec = now.tv_sec;
    out->tv_usec = now.tv_nsec / 1000;
    return 0;
}
time_t time(time_t *out) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (out) *out = now.tv_sec;
    return now.tv_sec;
}
"""


@never_rerun()
def clock_jumps_do_no_harm(stage: Stage, *, jumps: list[int], lease_s: float, task_s: float) -> None:
    """The wall clock of all workers jumps by hours in both directions while tasks of `task_s` seconds run.

    Each task runs once, leases hold, and a delayed task runs at the new time.
    """
    library = _clock_library(stage.folder)
    # A worker that stalls for longer than its lease rightly loses it.
    lease = lease_s * SCALE
    offset = stage.folder / "offset"
    offset.write_text("0")
    jobs = stage.jobs
    jobs.noop.delay()
    stage.open_audit_log()
    environment = {"LD_PRELOAD": str(library), "CLOCK_OFFSET": str(offset)}
    for _ in range(2):
        stage.start("-c", "2", settings=[f"worker_lease_s={lease}"], environment=environment)
    assert abs(jobs.wall.delay().get(timeout=10 * SCALE) - time.time()) < 5 * SCALE
    ids: list[str] = []
    for number, jump in enumerate(jumps):
        with jobs.app.batch():
            results = [jobs.trace.delay(task_s) for _ in range(3)]
            results += [jobs.trace.delay(0.01) for _ in range(20)]
        eventually(lambda count=number: len(stage.runs()) > 23 * count)
        offset.write_text(str(jump))
        ids += [result.id for result in results]
        stage.await_final([result.id for result in results], lease_s * 3 + 10)
        assert abs(jobs.wall.delay().get(timeout=10 * SCALE) - time.time() - jump) < 5 * SCALE
    offset.write_text("0")
    soon = jobs.trace.apply_async((0.0,), countdown=0.5)
    stage.await_final([*ids, soon.id], 10)
    assert {len(task_runs) for task_runs in stage.runs().values()} == {1}
    assert all(len(stage.finals()[task_id]) == 1 for task_id in ids)
    assert all(worker.process.poll() is None for worker in stage.workers)


def _clock_library(folder: Path) -> Path:
    """Build an LD_PRELOAD library that offsets the wall clock. Skip the test if it cannot be built."""
    compiler = shutil.which("cc") or shutil.which("gcc")
    if compiler is None:
        pytest.skip("no C compiler to build a clock that jumps; the store's and engine's own tests inject theirs")
    source, library = folder / "clock.c", folder / "clock.so"
    source.write_text(_CLOCK_C)
    done = subprocess.run(
        [compiler, "-shared", "-fPIC", "-O1", "-o", str(library), str(source), "-ldl"],
        capture_output=True,
        text=True,
        timeout=30 * SCALE,
        check=False,
    )
    if done.returncode:
        pytest.skip(f"the C compiler cannot build a clock that jumps: {done.stderr[:200]}")
    return library


# ---------------------------------------------------------------- deaths at any moment


def any_death_at_any_moment(stage: Stage, *, victim: str, loaded: bool) -> None:
    """Kill `victim` in an idle or busy worker. All tasks complete, and only those that were running are repeated."""
    jobs = stage.jobs
    jobs.noop.delay()
    stage.open_audit_log()
    worker = stage.start("-c", "2")
    assert jobs.add.delay(1, 1).get(timeout=10 * SCALE) == 2
    ids: list[str] = []
    if loaded:
        with jobs.app.batch():
            ids = [jobs.trace.delay(1.5).id for _ in range(2)]
            ids += [jobs.trace.delay(0.02).id for _ in range(40)]
        eventually(lambda: len(stage.runs()) >= 2)
    tree = worker.tree()
    pids = {"child": worker.children[:1], "node": [worker.node], "main": [worker.process.pid], "all": tree}[victim]
    for pid in pids:
        stage.kill(pid)
    if victim in {"main", "all"}:
        worker.process.wait(10 * SCALE)
        eventually(lambda: not any(is_alive(pid) for pid in tree), 3)
        stage.start("-c", "2")
    ids.append(jobs.trace.delay().id)
    stage.await_final(ids, 12)
    stage.assert_never_two_at_a_time()
    repeated = [task_id for task_id, task_runs in stage.runs().items() if len(task_runs) > 1]
    assert len(repeated) <= 2, "more than the running tasks were repeated"
    assert all(len(stage.finals()[task_id]) == 1 for task_id in ids)
    assert stage.workers[-1].process.poll() is None


# ---------------------------------------------------------------- files and disks


@contextmanager
def small_disk(room_kib: int) -> Iterator[Path]:
    """Mount a small tmpfs. Skip the test if it cannot be mounted."""
    folder = Path(tempfile.mkdtemp(prefix="celeriac-disk-"))
    done = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={room_kib}k", "celeriac-test", str(folder)],
        capture_output=True,
        text=True,
        timeout=10,
        check=False,
    )
    if done.returncode:
        folder.rmdir()
        pytest.skip(f"no small file system can be mounted here (needs root): {done.stderr.strip()}")
    try:
        yield folder
    finally:
        subprocess.run(["umount", "--lazy", str(folder)], timeout=10, check=True)
        folder.rmdir()


@never_rerun()
def a_full_disk_is_waited_out(stage: Stage, *, room_kib: int, tasks: int) -> None:
    """Fill the database's disk under a running worker.

    Sends raise CeleriacError and the worker logs the cause. When space is freed, it resumes and no task is lost.
    """
    with small_disk(room_kib) as disk:
        worker = _worker_at(stage, disk / "celeriac.db")
        jobs = stage.jobs
        ids = [jobs.trace.delay().id]
        stage.await_final(ids, 10)
        node = worker.node
        ids += [jobs.large_trace.delay(0.4, 100_000).id for _ in range(tasks)]
        ballast = disk / "ballast"
        _fill(ballast)
        began_at = time.monotonic()
        refusals: list[str] = []
        while len(refusals) < 3:
            assert time.monotonic() - began_at < limit_s(20 * SCALE), "sending to a full disk is never refused"
            try:
                ids.append(jobs.large_trace.delay(0.0, 100_000).id)
            except CeleriacError as exc:
                refusals.append(str(exc))
        assert all("no space is left" in refusal for refusal in refusals), refusals
        eventually(lambda: "space" in worker.output(), 15)
        threading.Event().wait(1.0)
        ballast.unlink()
        stage.await_final(ids, 15)
        assert worker.node == node, stage.logs()
        assert jobs.trace.delay().get(timeout=10 * SCALE)
        assert "Traceback" not in worker.output(), stage.logs()
        stage.assert_sound()
        stage.jobs.app.close()
        assert worker.stop() == 0


def _fill(path: Path) -> None:
    """Write to a file until the disk is full."""
    size = _MEGABYTE
    with path.open("wb", buffering=0) as file:
        while size:
            try:
                file.write(bytes(size))
            except OSError:
                size //= 4


@never_rerun()
def a_file_size_limit_is_waited_out(stage: Stage, *, tasks: int) -> None:
    """Like `a_full_disk_is_waited_out`, but with RLIMIT_FSIZE, which causes a different error."""
    worker = _worker_at(stage, stage.folder / "celeriac.db")
    jobs = stage.jobs
    assert jobs.trace.delay().get(timeout=10 * SCALE)
    node = worker.node
    for _ in range(tasks):
        jobs.large_trace.delay(0.1, 100)
    pids = worker.tree()
    for pid in pids:
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (16, resource.RLIM_INFINITY))
    # The limit also blocks the log and the tasks' files, so there is no output to wait for.
    threading.Event().wait(2.0)
    for pid in pids:
        with suppress(ProcessLookupError):
            resource.prlimit(pid, resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    eventually(lambda: stage.waiting() == 0, 20)
    assert jobs.trace.delay().get(timeout=10 * SCALE)
    assert worker.node == node, stage.logs()
    stage.assert_sound()


def _worker_at(stage: Stage, database: Path) -> Worker:
    """Start a worker on another database, and point the stage and the client at it."""
    url = f"sqlite:///{database}"
    stage.database = database
    stage.jobs.app.conf.update(broker_url=url, result_backend=url, broker_connection_timeout=1)
    return stage.start("-c", "1", environment={"CELERY_BROKER_URL": url, "CELERY_RESULT_BACKEND": url})


def damage_under_a_running_worker_is_logged(stage: Stage) -> None:
    """Overwrite the database of a running worker.

    The client and the worker report the damage without hanging. The worker resumes when the file is restored.
    """
    database = stage.folder / "store" / "celeriac.db"
    database.parent.mkdir()
    worker = _worker_at(stage, database)
    jobs = stage.jobs
    assert jobs.trace.delay().get(timeout=10 * SCALE)
    jobs.app.close()
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        # Checkpoint first, or the copy would lack the data in the WAL.
        eventually(lambda: connection.execute("pragma wal_checkpoint(truncate)").fetchone()[0] == 0)
    sound = stage.folder / "sound.db"
    shutil.copy(database, sound)
    with database.open("r+b") as file:
        file.seek(0)
        file.write(b"\xff" * database.stat().st_size)
    with pytest.raises(CeleriacError, match=r"damaged|not a SQLite database|another program"):
        _send_some(stage)
    eventually(lambda: "damaged" in worker.output() or "not a SQLite database" in worker.output(), 15)
    assert worker.process.poll() is None, stage.logs()
    # Replace the file atomically. Otherwise the worker could create a new one, which the copy would overwrite.
    for suffix in ("-wal", "-shm"):
        database.with_name(database.name + suffix).unlink(missing_ok=True)
    sound.replace(database)
    jobs.app.close()
    result = eventually(lambda: _sent(stage), 10)
    assert result.get(timeout=20 * SCALE)
    assert worker.process.poll() is None


def _send_some(stage: Stage) -> None:
    for _ in range(50):
        stage.jobs.trace.delay()


def _sent(stage: Stage) -> object:
    with suppress(CeleriacError):
        return stage.jobs.trace.delay()
    return None


def a_damaged_file_at_start_is_reported(stage: Stage) -> None:
    """A worker started on a file that is not a database exits with a clear error, and leaves the file unchanged."""
    stage.database.write_bytes(b"these are no pages" * 4000)
    worker = stage.begin("-c", "1")
    assert worker.process.wait(15 * SCALE) != 0
    assert "not a SQLite database" in worker.output()
    assert "Traceback" not in worker.output()
    assert stage.database.read_bytes() == b"these are no pages" * 4000
