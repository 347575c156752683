"""Hypothesis state machine that applies the same operations to a chord store and a model, and compares them."""

from __future__ import annotations

from typing import ClassVar

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule

from celeriac._core.model.workflows.chords import ChordHeader, CompletedHeader
from celeriac_conformance.chords.base import HOUR_S, ChordTestBase, entries_of
from celeriac_conformance.chords.loops import header_result

_GROUPS = ("g", "h")
_INDEXES = {"a": 0, "b": 1, "c": 2, "d": None}
_a_group = st.sampled_from(_GROUPS)
_a_task = st.sampled_from(tuple(_INDEXES))


class _Model:
    def __init__(self) -> None:
        self.size: int | None = None
        self.more: set[str] = set()
        self.counted: set[str] = set()
        self.completed_by = ""


class ChordMachine(RuleBasedStateMachine):
    """One random operation sequence on a fresh store."""

    suite: ClassVar[ChordTestBase]
    """The suite instance that creates the stores."""

    def __init__(self) -> None:
        super().__init__()
        self.backend = self.suite.make_backend(self.suite.fresh_url())
        self.backend.open()
        assert self.backend.chords is not None
        self.store = self.backend.chords
        self.model = {group: _Model() for group in _GROUPS}

    def teardown(self) -> None:
        """Close the store."""
        self.backend.close()

    @rule(groups=st.lists(_a_group, min_size=1, unique=True))
    def register_chords(self, groups: list[str]) -> None:
        """Register chords, always with the same size."""
        self.store.register_chords([ChordHeader(group, 3, group.encode(), HOUR_S) for group in groups])
        for group in groups:
            self.model[group].size = 3

    @rule(group=_a_group, task=_a_task)
    def add_header_task(self, group: str, task: str) -> None:
        """Enlarge a chord. Each task id counts once."""
        self.store.add_header_task(group, task, HOUR_S)
        self.model[group].more.add(task)

    @rule(group=_a_group, task=_a_task)
    def add_result(self, group: str, task: str) -> None:
        """Record a header result. Only the task that completes the chord receives all results."""
        model = self.model[group]
        if not model.completed_by:
            model.counted.add(task)
            if model.size is not None and len(model.counted) >= model.size + len(model.more):
                model.completed_by = task
        expected = (
            CompletedHeader(entries_of(sorted(model.counted)), group.encode()) if model.completed_by == task else None
        )
        assert self.store.add_result(header_result(group, task, _INDEXES[task])) == expected

    @precondition(lambda self: self.backend.facts.durability != "none")
    @rule()
    def reopen(self) -> None:
        """Close and reopen the store."""
        self.backend.close()
        self.backend.open()
