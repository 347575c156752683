"""Reading what the kernel knows of a worker's processes, and sending them signals."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Iterable
from pathlib import Path


def parent_of(pid: int) -> int:
    """Parent process id, 0 when there is no such process."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text(errors="replace")
    except OSError:
        return 0
    return int(text.rpartition(")")[2].split()[1])


def tree(root: int) -> list[int]:
    """A process and all its descendants."""
    parents = {int(name): parent_of(int(name)) for name in os.listdir("/proc") if name.isdigit()}
    found = [root]
    for pid in found:
        found.extend(child for child, parent in parents.items() if parent == pid)
    return found


def signal_all(pids: Iterable[int], number: int) -> None:
    """Send a signal to those of the processes that still exist."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def kill_tree(process: subprocess.Popen[bytes]) -> None:
    """Kill a process and its descendants."""
    signal_all(tree(process.pid), signal.SIGKILL)
    process.wait()


def cpu_s(pid: int) -> float:
    """CPU time of all threads, including those that have ended; 0 when there is no such process."""
    clock_id = ~pid << 3 | 2  # what clock_getcpuclockid(3) returns on Linux
    try:
        return time.clock_gettime(clock_id)
    except OSError:
        return 0.0


def tree_cpu_s(root: int) -> float:
    """CPU time of a process and its descendants, including the children that it has reaped."""
    fields = Path(f"/proc/{root}/stat").read_text(errors="replace").rpartition(")")[2].split()
    return sum(map(cpu_s, tree(root))) + (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")


def _rollup_kb(pid: int, field: str) -> int:
    with contextlib.suppress(OSError):
        for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines():
            if line.startswith(f"{field}:"):
                return int(line.split()[1])
    return 0


def pss_mb(pid: int) -> float:
    """Proportional share of memory."""
    return _rollup_kb(pid, "Pss") / 1024


def anonymous_pss_mb(pid: int) -> float:
    """Proportional share of memory without files, whose share depends on what else the machine runs."""
    return _rollup_kb(pid, "Pss_Anon") / 1024


def peak_rss_kb(pid: int) -> int:
    """The most resident memory that a process has had."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0])


def rss_mb(pid: int) -> float:
    """Resident memory."""
    return _rollup_kb(pid, "Rss") / 1024
