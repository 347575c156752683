"""Storage of workflow plans: the remaining steps of a workflow, kept in pages in the result store.

Pages are written before the messages that refer to them and read by the process that runs a task.
`celeriac.worker.node.committer` deletes them once a settlement has moved past them. Each process caches recent pages, so a chain
costs one read per page.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from celeriac.model.derived_ids import ids_between
from celeriac.model.errors import DecodeError
from celeriac.model.plans import FollowingSteps, NextStep, PlanPage, RemainingSteps
from celeriac.model.ports import KvStore
from celeriac.wire.plans import PlanCursor, advance_cursor, cursor_of, decode_page

_PAGES_KEPT = 16
_RENEWED_AT_ONCE = 16
"""The number of pages held in memory while a plan is renewed."""


class StoredPlans:
    """An implementation of `PlanStore` on a key-value store.

    Args:
        keys: Returns the open store, or raises NotImplementedError if there is none.
    """

    def __init__(self, keys: Callable[[], KvStore]) -> None:
        self._keys = keys
        self._pages: dict[str, Sequence[Any]] = {}
        self._until: dict[str, int] = {}
        """The expiry times of plans that this process has renewed. Cursors in other messages still have the old ones.
        """

    def write(self, pages: Mapping[str, PlanPage]) -> None:
        """Store pages under their keys."""
        keys = self._keys()
        for key, page in pages.items():
            keys.set(key, page.data, page.keep_s)

    def next_step(self, following: FollowingSteps, accept: frozenset[str], now: float) -> NextStep:
        """Return the next step of `following`, reading its page if it is behind a cursor."""
        obsolete_keys: tuple[str, ...] = ()
        while True:
            step = following[-1]
            before = following[:-1]
            cursor = cursor_of(step)
            if cursor is None:
                return NextStep(step, before, obsolete_keys)
            lines = self._read_page(cursor, accept)
            now_at = lines[cursor.line]
            line = cursor.line + 1
            page = cursor.page
            if line == len(lines):
                obsolete_keys = (*obsolete_keys, cursor.key)
                page = page + 1
                line = 0
            if page < cursor.pages:
                before = (
                    *before,
                    self._renew_cursor(advance_cursor(cursor, now_at, page, line), now).to_signature(),
                )
            following = (*before, now_at)

    def remaining_steps(self, following: FollowingSteps, accept: frozenset[str]) -> RemainingSteps:
        """Return all remaining steps and the keys of the pages that they were read from."""
        found: list[Any] = []
        keys: list[str] = []
        for step in following:
            try:
                cursor = cursor_of(step)
            except DecodeError:
                continue
            if cursor is None:
                found.append(step)
            while cursor is not None:
                try:
                    lines = self._read_page(cursor, accept)[cursor.line :]
                except DecodeError:
                    found.extend(_placeholder_signatures(cursor))
                    break
                keys.append(cursor.key)
                inner = self.remaining_steps(lines, accept)
                found += inner.signatures
                keys += inner.pages
                page = cursor.page + 1
                cursor = None if page == cursor.pages else advance_cursor(cursor, lines[-1], page, 0)
        return RemainingSteps(found, tuple(keys))

    def renew(self, following: FollowingSteps, now: float) -> FollowingSteps:
        """Extend the lifetime of the next cursor's pages if half of it has passed."""
        cursor = cursor_of(following[-1]) if following else None
        return following if cursor is None else (*following[:-1], self._renew_cursor(cursor, now).to_signature())

    def _read_page(self, cursor: PlanCursor, accept: frozenset[str]) -> Sequence[Any]:
        known = self._pages.get(cursor.key)
        if known is not None and cursor.line < len(known):
            return known
        data = self._keys().get_many([cursor.key])[0]
        if data is None:
            days = cursor.keep_s / 86400
            raise DecodeError(
                f"the rest of this task's workflow cannot be found in the result store ({cursor.key}): it expires "
                f"{days:.0f} days after its last use, and all clients and workers need the same result_backend"
            )
        lines = decode_page(data, cursor, accept)
        pages = dict(self._pages)  # copy: other threads may be reading it
        while len(pages) >= _PAGES_KEPT:
            del pages[next(iter(pages))]
        pages[cursor.key] = lines
        self._pages = pages
        return lines

    def _renew_cursor(self, cursor: PlanCursor, now: float) -> PlanCursor:
        """Renew a cursor's pages if half of their lifetime has passed, and return it with the current expiry time."""
        until = max(cursor.until, self._until.get(cursor.plan, 0))
        if until - now < cursor.keep_s / 2:
            until = math.floor(now + cursor.keep_s)
            keys = cursor.keys
            kv = self._keys()
            for at in range(0, len(keys), _RENEWED_AT_ONCE):
                some = keys[at : at + _RENEWED_AT_ONCE]
                for key, data in zip(some, kv.get_many(some), strict=True):
                    if data is not None:
                        kv.set(key, data, cursor.keep_s)
            self._until[cursor.plan] = until
        return cursor if until == cursor.until else replace(cursor, until=until)


def _placeholder_signatures(cursor: PlanCursor) -> list[Mapping[str, Any]]:
    """Return placeholder signatures with the task ids of a cursor whose pages are lost."""
    parts = {part.get("task_id"): part for part in cursor.parts}
    ids = dict.fromkeys((*ids_between(cursor.first, cursor.last, cursor.seed), *cursor.named, *parts))
    return [{"task": "", "options": parts.get(task_id, {"task_id": task_id})} for task_id in ids if task_id]
