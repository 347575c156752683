"""Hypothesis state machine that applies the same operations to a backend and a dict, and compares them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from msgspec.structs import replace

from celeriac._core.model.message import Record
from celeriac._core.model.ports import Backend
from celeriac_conformance.backend.base import BackendTestBase

_IDS = ("a", "b", "c", "d")
_records = st.lists(
    st.builds(
        Record,
        st.sampled_from(_IDS),
        st.sampled_from(("STARTED", "RETRY", "FAILURE", "SUCCESS", "PROGRESS")),
        st.binary(max_size=8),
        st.sampled_from((None, 3600.0)),
    ),
    max_size=5,
)
_ids = st.lists(st.sampled_from((*_IDS, "never")), max_size=6)


class BackendMachine(RuleBasedStateMachine):
    """One random operation sequence on a fresh store."""

    suite: ClassVar[BackendTestBase]
    """The suite instance that creates the stores."""

    def __init__(self) -> None:
        super().__init__()
        self.backend: Backend = self.suite.make(self.suite.fresh_url())
        self.backend.open()
        self.model: dict[str, tuple[str, bytes]] = {}

    def teardown(self) -> None:
        """Close the store."""
        self.backend.close()

    @rule(records=_records)
    def write(self, records: Sequence[Record]) -> None:
        """Write records. The last write wins, unless a success is already stored."""
        address = ""
        if self.backend.waits is not None and self.backend.facts.addressed:
            address = self.backend.waits.address
            self.backend.waits.declare_reply_queue()
        self.backend.write([replace(record, reply_to=address) for record in records])
        for record in records:
            if self.model.get(record.id, ("", b""))[0] != "SUCCESS":
                self.model[record.id] = (record.state, record.payload)

    @rule(ids=_ids)
    def forget(self, ids: Sequence[str]) -> None:
        """Delete records."""
        self.backend.forget(ids)
        for one in ids:
            self.model.pop(one, None)

    @rule(ids=_ids)
    def read(self, ids: Sequence[str]) -> None:
        """Check that records are returned in the order requested."""
        found = self.backend.read(ids)
        assert [each and (each.state, each.payload) for each in found] == [self.model.get(one) for one in ids]

    @precondition(lambda self: self.backend.waits is not None)
    @rule(ids=st.lists(st.sampled_from((*_IDS, "never")), min_size=1, max_size=4, unique=True))
    def wait(self, ids: Sequence[str]) -> None:
        """Check that a wait returns all requested records that exist."""
        assert self.backend.waits is not None
        found = {each.id: (each.state, each.payload) for each in self.backend.waits.wait(ids, 0.0)}
        assert found == {one: self.model[one] for one in ids if one in self.model}

    @precondition(lambda self: self.backend.facts.durability != "none")
    @rule()
    def reopen(self) -> None:
        """Close and reopen the backend."""
        self.backend.close()
        self.backend.open()

    @invariant()
    def all_agree(self) -> None:
        """Check that every record matches the model."""
        found = self.backend.read(_IDS)
        assert [each and (each.state, each.payload) for each in found] == [self.model.get(one) for one in _IDS]
