"""The bundles of the workload ``bundle``: which task belongs to which, what became of them, and their removal."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby

from celeriac._features.bundles.ledger import Ledger
from celeriac.app.base import Celeriac
from celeriac_conformance.chaos.tasks import ON_END, OnEndRun, read_on_end_runs
from celeriac_conformance.chaos.verdict import BundleEvidence

_TASKS_PER_BUNDLE = 20
"""Few, so that many bundles end during the kills."""


class ChaosBundles:
    """The bundles of one chaos test. Each has some consecutive tasks.

    Args:
        app: The app of the test.
        queue: The queue of the test, which makes the names unique.
        ids: The ids of all tasks, in the order of sending.
    """

    def __init__(self, app: Celeriac, queue: str, ids: Sequence[str]) -> None:
        self._app = app
        self._queue = queue
        self._ids = ids

    def fill(self, numbers: range, send: Callable[[int], None], on_end_s: float) -> None:
        """Send the tasks with these numbers in their bundles, and close each bundle that is then complete."""
        for name, part in self._by_name(numbers):
            following = part[-1] + 1
            has_more = following < len(self._ids) and self._name_of(following) == name
            with self._app.bundle(name, on_end=self._app.tasks[ON_END].s(name, on_end_s), keep_open=has_more):
                for number in part:
                    send(number)

    def evidence(self, folder: str) -> list[BundleEvidence]:
        """Return the counts of each bundle as a client reads them, and the runs of its `on_end` as logged in `folder`."""
        runs: dict[str, list[OnEndRun]] = defaultdict(list)
        for run in read_on_end_runs(folder):
            runs[run.bundle].append(run)

        found = []
        for name, part in self._by_name(range(len(self._ids))):
            ledger = Ledger(self._app, name)
            root = ledger.read()
            counts = None if root is None else ledger.counts(root)  # a test that has stalled has not sent all
            found.append(BundleEvidence(name, [self._ids[number] for number in part], counts, runs[name]))
        return found

    def erase(self) -> None:
        """Delete the bundles, which the app's operators would otherwise see for 30 days."""
        for name, _ in self._by_name(range(len(self._ids))):
            Ledger(self._app, name).delete()

    def _by_name(self, numbers: range) -> Iterator[tuple[str, list[int]]]:
        for name, part in groupby(numbers, self._name_of):
            yield name, list(part)

    def _name_of(self, number: int) -> str:
        """Return the name of a task's bundle. Nothing follows the queue, or an audit log would take it for a task's id."""
        return f"{number // _TASKS_PER_BUNDLE}-of-{self._queue}"
