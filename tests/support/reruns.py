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

_BROKER_SUITE = "celeriac_conformance.broker"
_OTHER_SUITES_NEVER_RERUN = (
    "test_a_chord_that_has_failed_completes_again_only_once_each_failure_is_withdrawn",
    "test_a_chord_waits_for_each_added_task_once",
    "test_a_closed_watch_ends_its_wait_and_closing_again_does_no_harm",
    "test_a_count_survives_closing_and_opening_if_the_store_is_durable",
    "test_a_message_is_received_once",
    "test_a_publish_whose_reply_is_lost_is_stored_once_or_says_that_it_may_be",
    "test_a_refused_login_is_tried_again",
    "test_a_repeated_result_completes_a_chord_whose_results_all_came_before_its_size",
    "test_a_result_added_twice_counts_once",
    "test_a_scan_gives_each_key_with_the_prefix_once_and_no_other",
    "test_a_wait_with_a_zero_timeout_reads_once",
    "test_a_watch_reports_no_record_twice",
    "test_additions_of_many_threads_are_all_counted_once",
    "test_an_added_task_is_waited_for_once_after_its_failure_is_withdrawn",
    "test_an_expired_key_can_be_set_again",
    "test_an_open_chord_waits_again_for_a_withdrawn_failure_but_keeps_a_success",
    "test_each_chord_completes_once_when_results_are_added_again_after_the_death_of_a_writer",
    "test_many_threads_lose_no_record",
    "test_only_the_completing_task_receives_the_results_again",
    "test_opening_and_closing_twice_do_nothing_more_and_open_works_again",
    "test_overlapping_topics_deliver_each_message_once",
    "test_registering_a_chord_again_changes_nothing",
    "test_swaps_of_many_threads_lose_none",
    "test_the_death_of_a_publisher_does_not_affect_subscribers",
    "test_the_death_of_a_writer_loses_nothing_that_was_confirmed",
    "test_the_results_of_a_completed_chord_expire_and_no_repeated_result_completes_it_again",
    "test_writers_in_other_processes_lose_no_record",
)
"""The shipped suites cannot use our marks. These of their tests get `never_rerun`, as do all of the brokers' suite."""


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
    config.addinivalue_line(
        "markers", "never_rerun: checks that no task is lost or repeated, so even a timeout is never taken for chance"
    )
    folder = config.getoption("flaky_dir")
    is_xdist_worker = hasattr(config, "workerinput")
    if folder is not None and not is_xdist_worker:
        config.pluginmanager.register(_Reruns(config, folder))


def pytest_itemcollected(item: pytest.Item) -> None:
    if not isinstance(item, pytest.Function):
        return
    if item.function.__module__.startswith(_BROKER_SUITE) or item.originalname in _OTHER_SUITES_NEVER_RERUN:
        item.add_marker(pytest.mark.never_rerun)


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
    if not _USES_PROCESSES.match(item.nodeid):
        return "uses no process or server"
    if call.excinfo is not None and _includes_loss(call.excinfo.value):
        return "lost or repeated a task"
    if call.when != "setup" and item.get_closest_marker("never_rerun"):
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
