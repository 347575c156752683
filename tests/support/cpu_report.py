"""A pytest plugin that reports the CPU time of each test file, with that of its workers and servers.

Tests kill whole trees of processes, whose times therefore never reach a parent. So with ``--cpu-report`` each test
process moves into a control group of its own, where Linux counts all its descendants. That needs the right to create
groups, which root has, and which ``systemd-run --user --scope -p Delegate=yes COMMAND`` gives.

A shared server counts for whichever file is running in the process that has started it. Without xdist, that is the
file that uses it.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cpu-report", action="store_true", help="print each file's CPU time, with children and servers")


def pytest_configure(config: pytest.Config) -> None:
    if not config.option.cpu_report:
        return
    try:
        config.pluginmanager.register(_CpuReport())
    except OSError as error:
        raise pytest.UsageError(f"--cpu-report needs Linux and the right to create a control group: {error}") from None


def current_group() -> Path:
    """Return the folder of this process's control group. Raises OSError on a system without cgroup v2."""
    # The line of version 2 looks like "0::/user.slice/session-1.scope".
    name = Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip()

    for line in Path("/proc/mounts").read_text().splitlines():
        _, mount_point, file_system, *_ = line.split()
        if file_system == "cgroup2":
            return Path(mount_point, name)
    raise FileNotFoundError("cgroup2 is not mounted")


class _CpuReport:
    def __init__(self) -> None:
        self._cpu_s_by_file: Counter[str] = Counter()
        self._reported_s = 0.0
        self._group = current_group() / f"pytest-{os.getpid()}"
        self._group.mkdir()
        (self._group / "cgroup.procs").write_text(str(os.getpid()))

    def _used_s(self) -> float:
        counters = dict(line.split() for line in (self._group / "cpu.stat").read_text().splitlines())
        return int(counters["usage_usec"]) / 1e6

    def pytest_collection_finish(self) -> None:
        self._reported_s = self._used_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """Put the time on the report, which xdist sends to the process that prints."""
        report = yield
        report.cpu_s = self._used_s() - self._reported_s
        self._reported_s += report.cpu_s
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        # xdist itself makes the report of a test that has ended its process.
        self._cpu_s_by_file[report.fspath] += getattr(report, "cpu_s", 0.0)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section("CPU seconds, with children and servers")
        for file, cpu_s in self._cpu_s_by_file.most_common():
            terminalreporter.write_line(f"{cpu_s:8.1f} {file}")
        terminalreporter.write_line(f"{self._used_s():8.1f} in all, with the collection")

    def pytest_unconfigure(self) -> None:
        """Delete the group. Servers that end with this process are still in it, and have to leave first."""
        for pid in (self._group / "cgroup.procs").read_text().split():
            with suppress(ProcessLookupError):
                (self._group.parent / "cgroup.procs").write_text(pid)

        with suppress(OSError):  # a process that is exiting cannot leave, and an empty group does no harm
            self._group.rmdir()
