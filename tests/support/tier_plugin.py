"""A pytest plugin that runs a tier of `support.tiers`, and sums it up on one screen.

``--tier`` starts one xdist worker for each process of the tier. With xdist's ``--dist each`` a worker runs all that it
has collected, and here it collects only its own files.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from support.paths import ROOT
from support.tiers import PROCESSES, is_collected, tier_of

_MISSING_MARKERS = ("is not installed", ".ci/")
"""Parts of the reasons of the skips that an installation would avoid."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=list(PROCESSES), help="run this tier; see tests/support/tiers.py")
    parser.addoption("--process", help="run only this process of the tier, without xdist")


@pytest.hookimpl(tryfirst=True)
def pytest_cmdline_main(config: pytest.Config) -> None:
    options = config.option
    names = list(PROCESSES.get(options.tier, ()))
    if options.process is not None:
        if options.process not in names:
            raise pytest.UsageError(f"--process needs --tier, and the name of one of its processes: {names}")
    elif names and hasattr(config, "workerinput"):
        options.process = _process_name(config, config.workerinput["workerid"])
    elif names:
        if options.numprocesses is not None:
            raise pytest.UsageError("--tier has a fixed number of processes; leave out -n, or use --process")
        options.numprocesses = len(names)
        options.dist = "each"
        # A replacement would have another id, and so no list of files.
        options.maxworkerrestart = "0"
        options.reportchars = "fE"
        config.pluginmanager.register(_Summary(config))


def _process_name(config: pytest.Config, worker_id: str) -> str:
    return list(PROCESSES[config.option.tier])[int(worker_id.removeprefix("gw"))]


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    tier = config.option.tier
    if tier is None:
        return None
    processes = [config.option.process] if config.option.process else PROCESSES[tier]
    return None if any(is_collected(collection_path, tier, process) for process in processes) else True


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    tier = config.option.tier
    process = config.option.process
    if tier is None:
        return
    # pytest does not ask whether to ignore a file that is named on the command line.
    paths = {item.path for item in items}
    own_paths = {path for path in paths if process is None or is_collected(path, tier, process)}
    items[:] = [item for item in items if item.path in own_paths and tier_of(item) == tier]


class _Summary:
    """The hooks of the process that prints the summary."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._test_count = 0
        self._durations_s: Counter[str] = Counter()

    def pytest_sessionstart(self, session: pytest.Session) -> None:
        self._session = session

    def pytest_xdist_node_collection_finished(self, ids: list[str]) -> None:
        self._test_count += len(ids)

    def pytest_runtest_logstart(self) -> None:
        # xdist takes the count of one worker for that of the run, which falsifies the percentages.
        self._session.testscollected = self._test_count

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._durations_s[_process_name(self._config, report.node.gateway.id)] += report.duration

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._durations_s:
            times = ", ".join(f"{name} {duration_s:.0f}" for name, duration_s in self._durations_s.most_common())
            terminalreporter.write_line(f"Seconds by process: {times}")
        else:
            terminalreporter.write_line("No test of this tier has run; tests/support/tiers.py lists its files.")
        skips = terminalreporter.stats.get("skipped", ())
        reasons = {report.nodeid: report.longrepr[2].removeprefix("Skipped: ") for report in skips}
        missing = Counter(reason for reason in reasons.values() if any(text in reason for text in _MISSING_MARKERS))
        for reason, count in missing.most_common():
            terminalreporter.write_line(f"{count} skipped: {reason}", yellow=True)
        if other_count := len(reasons) - missing.total():
            path = ROOT / "out" / f"skipped-{self._config.option.tier}.txt"
            path.parent.mkdir(exist_ok=True)
            path.write_text("".join(f"{node_id}: {reason}\n" for node_id, reason in sorted(reasons.items())))
            terminalreporter.write_line(
                f"{other_count} skipped as not applicable; {path.relative_to(ROOT)} has the reason for each"
            )
