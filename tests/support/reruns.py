"""A pytest plugin that tells a chance failure from a constant one, and keeps the evidence.

With ``--flaky-dir``, up to three failed tests that use processes or servers run three more times, each time alone in a
new process. If all those runs pass, the exit code is 0 and the output ends with a ``FLAKY`` report for each test.
pytest-rerunfailures cannot do this: it repeats a test in the same process, and accepts a single pass.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from support import processes

FLAKY_TESTS_MAX = 3
RERUNS = 3

_USES_PROCESSES = re.compile(
    r"tests/(adapters|integration|interop|portable|shim)/|tests/conformance/(?!test_(memory|mutants|port_table)\.py)"
)
_STATES_A_GUARANTEE = re.compile(
    r"_(los(t|s|es?)|(?<!at_)once|twice|again|repeat[a-z]*|duplicate[a-z]*|redeliver[a-z]*"
    r"|survive[sd]?|kill[a-z]*|crash[a-z]*|dies|deaths?|guarantees|chaos)(?![a-z])"
)
"""Words in the name of a test or its file. In such a test even a timeout may mean that a task was lost."""


class LostOrRepeated(AssertionError):
    """A task was lost, or ran too often. A test that fails with this is never run again."""


@contextmanager
def never_rerun() -> Iterator[None]:
    """Raise `LostOrRepeated` if a block or a decorated function fails, also by a timeout."""
    try:
        yield
    except (Exception, pytest.fail.Exception) as error:
        raise LostOrRepeated(str(error)) from error


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--flaky-dir",
        type=Path,
        help="rerun chance failures, and write their reports here; reports that are there count towards the limit",
    )


def pytest_configure(config: pytest.Config) -> None:
    folder = config.getoption("flaky_dir")
    is_xdist_worker = hasattr(config, "workerinput")
    if folder is not None and not is_xdist_worker:
        config.pluginmanager.register(_Reruns(config, folder))


def pytest_runtest_logstart() -> None:
    processes.forget_ended()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the logs of the test's processes to a failure, and decide whether the test may run again."""
    report = yield
    if report.failed:
        report.sections += [(f"End of {path}", text) for path, text in processes.log_tails().items()]
        report.rerun_refusal = _refusal(item, call)
    return report


def _refusal(item: pytest.Item, call: pytest.CallInfo[None]) -> str:
    """Return why a failed test must not run again, or an empty string."""
    name = item.nodeid.partition("[")[0]
    if not _USES_PROCESSES.match(name):
        return "uses no process or server"
    if call.excinfo is not None and _includes_loss(call.excinfo.value):
        return "lost or repeated a task"
    is_of_broker_suite = item.function.__module__.startswith("celeriac_conformance.broker")
    if call.when != "setup" and (is_of_broker_suite or _STATES_A_GUARANTEE.search(name)):
        return "checks that no task is lost or repeated"
    return ""


def _includes_loss(error: BaseException | None) -> bool:
    """Return whether an error is a `LostOrRepeated`, groups one, or has replaced one, as a failed clean-up does."""
    if error is None:
        return False
    related_errors = (error.__context__, *getattr(error, "exceptions", ()))
    return isinstance(error, LostOrRepeated) or any(map(_includes_loss, related_errors))


class _Reruns:
    """The hooks of the process that prints the summary."""

    def __init__(self, config: pytest.Config, folder: Path) -> None:
        self._config = config
        self._folder = folder
        self._why_red = ""

    @property
    def _terminal(self) -> pytest.TerminalReporter:
        return self._config.pluginmanager.get_plugin("terminalreporter")

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        is_complete = not (session.shouldstop or session.shouldfail)
        if session.exitstatus != pytest.ExitCode.TESTS_FAILED or not is_complete:
            return
        stats = self._terminal.stats
        failures = [*stats.get("failed", ()), *stats.get("error", ())]
        first_failures = {report.nodeid: report for report in reversed(failures)}
        self._why_red = self._check_rule(failures) or self._rerun(list(first_failures))
        if self._why_red:
            return
        for report in first_failures.values():
            self._save(report)
        stats.pop("failed", None)
        stats.pop("error", None)
        session.exitstatus = pytest.ExitCode.OK

    def pytest_unconfigure(self) -> None:
        """Print the verdict last, after pytest's own summary."""
        reports = [path.read_text() for path in self._saved_reports()]
        for report in reports:
            self._terminal.write_line(report)
        for report in reports:
            self._terminal.write_line(report.splitlines()[0], yellow=True)
        if self._why_red:
            self._terminal.write_line(self._why_red, red=True)

    def _check_rule(self, failures: list[pytest.TestReport]) -> str:
        """Return why nothing is run again, or an empty string."""
        for report in failures:
            if refusal := getattr(report, "rerun_refusal", "could not be collected, or ended its test process"):
                return f"Nothing was run again: {report.nodeid} {refusal}."
        count = len({report.nodeid for report in failures})
        total = count + len(self._saved_reports())
        if count == 0 or total > FLAKY_TESTS_MAX:
            return f"Nothing was run again: {total} tests failed, and the limit is {FLAKY_TESTS_MAX}."
        return ""

    def _rerun(self, node_ids: list[str]) -> str:
        """Return the output of the first rerun that did not pass, or an empty string."""
        for node_id in node_ids:
            self._terminal.write_line(f"\nRunning {node_id} alone, {RERUNS} times")
            for number in range(1, RERUNS + 1):
                # pytest-timeout bounds the run.
                run = subprocess.run(
                    [sys.executable, "-m", "pytest", "-rp", "--color=no", "-p", "no:cacheprovider", node_id],
                    cwd=self._config.rootpath,
                    env=os.environ | {"PYTEST_ADDOPTS": ""},  # it could select further tests
                    capture_output=True,
                    errors="replace",
                    check=False,
                )
                # A skipped test also has the exit code 0.
                if run.returncode != 0 or "\nPASSED " not in run.stdout:
                    return f"{run.stdout}{run.stderr}{node_id} did not pass alone either, in run {number} of {RERUNS}."
        return ""

    def _saved_reports(self) -> list[Path]:
        return sorted(self._folder.glob("*.txt"))

    def _save(self, report: pytest.TestReport) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        path = self._folder / f"{len(self._saved_reports()) + 1}.txt"
        heading = f"FLAKY {report.nodeid} failed once, then passed {RERUNS} times alone ({path})"
        sections = [f"--- {title}\n{text}" for title, text in report.sections]
        path.write_text("\n".join([heading, report.longreprtext, *sections]), errors="backslashreplace")
