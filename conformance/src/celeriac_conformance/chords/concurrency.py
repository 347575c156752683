"""Chord store concurrency and crash tests (levels 3 and 4)."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial

from celeriac._core.model.workflows.chords import ChordHeader
from celeriac_conformance.base import LONG_WAIT_S
from celeriac_conformance.chords.base import HOUR_S, ChordTestBase
from celeriac_conformance.chords.loops import add_results_on
from celeriac_conformance.clients import BackgroundCall, scale, sleep_for

_SIZE = 7
"""Prime, so that every stride visits all header tasks."""
_CHORDS = 15
_USERS = 3
_DEATHS = 3
_LIFE_S = 0.15

_Got = Iterable[tuple[str, str, int]]


class ChordConcurrencyTests(ChordTestBase):
    """Tests that exactly one header task completes each chord, despite concurrent and repeated reports."""

    def begin(self, prefix: str) -> list[str]:
        """Register chords whose ids start with `prefix` and return the ids."""
        groups = [f"{prefix}{number}" for number in range(self.sized(_CHORDS, least=2))]
        self.store.register_chords([ChordHeader(group, _SIZE, b"", HOUR_S) for group in groups])
        return groups

    def test_only_one_of_many_threads_adding_the_same_results_completes_the_chord(self) -> None:
        groups = self.begin("g")
        calls = [
            BackgroundCall(partial(add_results_on, self.store, groups, user, _SIZE, user + 1)) for user in range(_USERS)
        ]
        self.check(groups, [one for call in calls for one in call.result(LONG_WAIT_S * scale())])

    def test_only_one_of_many_processes_adding_the_same_results_completes_the_chord(self) -> None:
        self.needs(self.facts.shared, "is not shared")
        groups = self.begin("g")
        clients = [self.client() for _ in range(_USERS - 1)]
        for client in clients:
            client.ready()
        for user, client in enumerate(clients):
            client.ask("add_results_on", groups, user + 1, _SIZE, user + 2)
        got = add_results_on(self.store, groups, 0, _SIZE, 1)
        for client in clients:
            got += [(group, task, count) for group, task, count in client.answer(LONG_WAIT_S)]
        self.check(groups, got)

    def test_each_chord_completes_once_when_results_are_added_again_after_the_death_of_a_writer(
        self,
    ) -> None:
        self.needs(self.facts.shared, "is not shared")
        for death in range(_DEATHS - self.sized(_DEATHS, least=1), _DEATHS):
            groups = self.begin(f"{death}-")
            client = self.client().ready()
            client.ask("add_results_on", groups, 0, _SIZE, 1)
            sleep_for(_LIFE_S * death / _DEATHS)
            client.kill()
            self.check(groups, add_results_on(self.store, groups, 3, _SIZE, 2))

    def check(self, groups: Sequence[str], got: _Got) -> None:
        """Assert that exactly one header task per chord received all results, possibly more than once."""
        by_group: dict[str, set[str]] = {group: set() for group in groups}
        for group, task, count in got:
            assert count == _SIZE, f"{task} got {count} parts of {_SIZE}"
            by_group[group].add(task)
        wrong = {group: sorted(tasks) for group, tasks in by_group.items() if len(tasks) != 1}
        assert not wrong, f"chords not completed by exactly one header task: {wrong}"
