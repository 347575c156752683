"""`Backlog` for a memory store. A cursor is 0 and a due time, or 1 and minus a level, followed by a key."""

from __future__ import annotations

import heapq
from collections.abc import Sequence

from celeriac.adapters.base.backlog import Position, decode_position, encode_cursor, spread
from celeriac.adapters.memory.store import MemoryQueue, MemoryStore
from celeriac.model.message import WaitingState
from celeriac.model.ports.backlog import Change, QueueMeasure, ScannedMessage, ScanStep


class MemoryBacklog:
    """The `Backlog` of a memory store. Thread-safe."""

    def __init__(self, store: MemoryStore) -> None:
        self._store = store

    def scan(self, queue: str, state: WaitingState | None, cursor: str | None, limit: int) -> ScanStep:
        """Read the next waiting messages after `cursor`."""
        start = decode_position(cursor) if cursor else ()
        with self._store.lock:
            first = heapq.nsmallest(limit, (each for each in self._positions(queue, state) if each > start))
            return ScanStep([*map(self._view, first)], encode_cursor(*first[-1]) if len(first) == limit else None)

    def change(
        self, queue: str, state: WaitingState | None, cursor: str | None, limit: int, change: Change
    ) -> ScanStep:
        """Change the next waiting messages after `cursor`."""
        store, step = self._store, self.scan(queue, state, cursor, limit)
        rewritten = {decode_position(old.cursor)[2]: (old, change.rewrite(old)) for old in step.messages}
        with store.lock:
            keys = {key for *_, key in self._positions(queue, None) if key in rewritten and rewritten[key][1] != "keep"}
            changed = {key: store.waiting[key] for key in rewritten if key in keys}
            # A message that only becomes due keeps its place, which matters in an ordered lane.
            kept = {key for key in changed if not isinstance(new := rewritten[key][1], str) and new.queue == queue}
            (store.queues_by_name.get(queue) or MemoryQueue()).remove(changed.values(), kept)
            for key, held in changed.items():
                del store.waiting[key]
                if isinstance(new := rewritten[key][1], str):
                    store.start_cancellation_expiry(held)
                else:
                    held.message = new
                    enqueue = store.enqueue if key in kept else store.enqueue_as_new
                    enqueue(held, None if change.makes_ready else held.due_at)
            store.wake()
        return ScanStep([old for key, (old, _) in rewritten.items() if key in keys], step.cursor)

    def seek(self, queue: str, state: WaitingState, task_id: str) -> str | None:
        """Return a cursor shortly before a task, if one is found."""
        with self._store.lock:
            for part, place, key in self._positions(queue, state):
                if self._store.waiting[key].message.id == task_id:
                    return encode_cursor(part, place, key - 1)
        return None

    def sample(self, queue: str, state: WaitingState, size: int, total: int) -> Sequence[ScannedMessage]:
        """Return about `size` messages from all parts of a queue."""
        with self._store.lock:
            positions = sorted(self._positions(queue, state))
            return [self._view(positions[index]) for index in spread(len(positions), size)]

    def fronts(self, queue: str) -> Sequence[ScannedMessage]:
        """Return the first ready message of each priority."""
        with self._store.lock:
            first = {each[1]: each for each in sorted(self._positions(queue, "ready"), reverse=True)}
            return [*map(self._view, first.values())]

    def measure(self, queue: str, mark: object = None) -> QueueMeasure:
        """Count the waiting messages, and those that have arrived since `mark`."""
        last_key = mark if isinstance(mark, int) else 0
        with self._store.lock:
            waiting = self._positions(queue, None)
            has_old = any(is_ready and key <= last_key for is_ready, _, key in waiting)
            arrived = sum(key > last_key for *_, key in waiting) if has_old else None
            return QueueMeasure(len(waiting), arrived, self._store.last_key)

    def _positions(self, queue: str, state: WaitingState | None) -> list[Position]:
        """Return the positions of the waiting messages, in no order. The caller must hold the lock."""
        self._store.return_expired()
        found = self._store.queues_by_name.get(queue) or MemoryQueue()
        self._store.promote(found)
        delayed: list[Position] = [] if state == "ready" else [(0, *each) for each in found.delayed]
        return delayed if state == "delayed" else [*delayed, *((1, *each) for each in found.ready_positions())]

    def _view(self, position: Position) -> ScannedMessage:
        held, cursor = self._store.waiting[position[2]], encode_cursor(*position)
        state: WaitingState = "ready" if position[0] else "delayed"
        return ScannedMessage(held.message, state, held.due_at, held.attempt, held.crashes, held.published_at, cursor)
