"""Copies of a group's commits in the state store.

Kafka forgets the commits of a group that has had no member for ``offsets.retention.minutes``, and the tasks that its
topic retains would then run again. A copy that is out of date repeats tasks, and loses none.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

import msgspec

from celeriac.adapters.base.state import StateStore
from celeriac.adapters.kafka.progress import PartitionState


class _Checkpoint(msgspec.Struct):
    topic_id: str
    """A topic that is deleted and created again has the same offsets, but another id."""
    commits: dict[int, tuple[int, str]]
    """The offset and the metadata of each partition."""


class Checkpoints:
    """The copies of all groups. Thread-safe.

    Args:
        store: The state store.
        topic_id: Returns the id of a topic, or None if the server has no ids.
    """

    def __init__(self, store: StateStore, topic_id: Callable[[str], str | None]) -> None:
        self._store = store
        self._topic_id = topic_id

    def save(self, group: str, topic: str, topic_id: str, states: Mapping[int, PartitionState]) -> None:
        """Replace the copy. The id must have been read before the states."""
        commits = {number: (state.oldest, state.encode()) for number, state in states.items() if state.next}
        with self._store.session() as kv:
            kv.set(self._key(group, topic), msgspec.json.encode(_Checkpoint(topic_id, commits)), None)

    def load(self, group: str, topic: str, partitions: Collection[int]) -> dict[int, PartitionState]:
        """Return the states of those of the partitions that have a copy."""
        with self._store.session() as kv:
            (data,) = kv.get_many([self._key(group, topic)])
        if data is None:
            return {}
        copy = msgspec.json.decode(data, type=_Checkpoint)
        states = {n: PartitionState.decode(*copy.commits[n]) for n in partitions if n in copy.commits}
        for state in states.values():
            state.is_restored = True
        return states if states and copy.topic_id == self._topic_id(topic) else {}

    def _key(self, group: str, topic: str) -> str:
        return self._store.key("offsets", f"{group}:{topic}")
