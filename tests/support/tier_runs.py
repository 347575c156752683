"""A pytest plugin that divides a tier among xdist's processes, and sums up its skips on a few lines."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Generator

import pytest
from xdist.remote import Producer
from xdist.scheduler import LoadFileScheduling

from celeriac._core.system.files import EXCLUSIVE, lock_file

_UNDIVIDED_FOLDERS = ("tests/arch/", "tests/integration/adapters/amqp/", "tests/integration/web/", "tests/interop/")
"""The files in each of these share syntax trees, servers or workers, which every further process would pay for again."""
_SKIPS_FILE = "out/skipped.txt"
"""The runs of one `make test-all` append to it."""


class _FileOrFolderScheduling(LoadFileScheduling):
    def _split_scope(self, nodeid: str) -> str:
        for folder in _UNDIVIDED_FOLDERS:
            if nodeid.startswith(folder):
                return folder
        return super()._split_scope(nodeid)


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> LoadFileScheduling | None:
    return _FileOrFolderScheduling(config, log) if config.option.tier else None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Let the processes take turns at each file. In a fresh clone the first one compiles it, and the others need not."""
    can_read_locked_file = sys.platform != "win32"
    if not (collector.config.option.tier and isinstance(collector, pytest.Module) and can_read_locked_file):
        return (yield)

    with collector.path.open("rb") as file:
        lock_file(file.fileno(), EXCLUSIVE)
        return (yield)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Name the skips that an installation would avoid. The others are too many to list."""
    if config.option.tier is None:
        return

    skips = terminalreporter.stats.get("skipped", ())
    reasons = {report.nodeid: report.longrepr[2].removeprefix("Skipped: ") for report in skips}
    missing = Counter(reason for reason in reasons.values() if "is not installed" in reason)
    for reason, count in missing.most_common():
        terminalreporter.write_line(f"{count} skipped: {reason}", yellow=True)

    if other_count := len(reasons) - missing.total():
        path = config.rootpath / _SKIPS_FILE
        path.parent.mkdir(exist_ok=True)
        with path.open("a", encoding="utf-8") as file:
            file.writelines(f"{node_id}: {reason}\n" for node_id, reason in sorted(reasons.items()))
        terminalreporter.write_line(f"{other_count} skipped as not applicable; {_SKIPS_FILE} has the reason for each")
