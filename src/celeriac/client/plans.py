"""Storage of workflow plans: the remaining steps of a workflow, kept in pages in the result store.

Pages are written before the messages that refer to them and read by the process that runs a task.
`celeriac.worker.node.consumer` deletes them once a settlement has moved past them. Each process caches recent pages, so a chain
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
from celeriac.wire.plans import Bookmark, advance_bookmark, bookmark_of, decode_page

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
        """The expiry times of plans that this process has renewed. Bookmarks in other messages still have the old ones.
        """

    def write(self, pages: Mapping[str, PlanPage]) -> None:
        """Store pages under their keys."""
        keys = self._keys()
        for key, page in pages.items():
            keys.set(key, page.data, page.keep_s)

    def next_step(self, following: FollowingSteps, accept: frozenset[str], now: float) -> NextStep:
        """Return the next step of `following`, reading its page if it is behind a bookmark."""
        passed: tuple[str, ...] = ()
        while True:
            step, before = following[-1], following[:-1]
            bookmark = bookmark_of(step)
            if bookmark is None:
                return NextStep(step, before, passed)
            lines = self._read_page(bookmark, accept)
            now_at, line = lines[bookmark.line], bookmark.line + 1
            page = bookmark.page
            if line == len(lines):
                passed = (*passed, bookmark.key)
                page, line = page + 1, 0
            if page < bookmark.pages:
                before = (
                    *before,
                    self._renew_bookmark(advance_bookmark(bookmark, now_at, page, line), now).to_signature(),
                )
            following = (*before, now_at)

    def remaining_steps(self, following: FollowingSteps, accept: frozenset[str]) -> RemainingSteps:
        """Return all remaining steps and the keys of the pages that they were read from."""
        found: list[Any] = []
        keys: list[str] = []
        for step in following:
            try:
                bookmark = bookmark_of(step)
            except DecodeError:
                continue
            if bookmark is None:
                found.append(step)
            while bookmark is not None:
                try:
                    lines = self._read_page(bookmark, accept)[bookmark.line :]
                except DecodeError:
                    found.extend(_placeholder_signatures(bookmark))
                    break
                keys.append(bookmark.key)
                inner = self.remaining_steps(lines, accept)
                found += inner.signatures
                keys += inner.pages
                page = bookmark.page + 1
                bookmark = None if page == bookmark.pages else advance_bookmark(bookmark, lines[-1], page, 0)
        return RemainingSteps(found, tuple(keys))

    def renew(self, following: FollowingSteps, now: float) -> FollowingSteps:
        """Extend the lifetime of the next bookmark's pages if half of it has passed."""
        bookmark = bookmark_of(following[-1]) if following else None
        return following if bookmark is None else (*following[:-1], self._renew_bookmark(bookmark, now).to_signature())

    def _read_page(self, bookmark: Bookmark, accept: frozenset[str]) -> Sequence[Any]:
        known = self._pages.get(bookmark.key)
        if known is not None and bookmark.line < len(known):
            return known
        data = self._keys().get_many([bookmark.key])[0]
        if data is None:
            days = bookmark.keep_s / 86400
            raise DecodeError(
                f"the rest of this task's workflow cannot be found in the result store ({bookmark.key}): it expires "
                f"{days:.0f} days after its last use, and all clients and workers need the same result_backend"
            )
        lines = decode_page(data, bookmark, accept)
        pages = dict(self._pages)  # copy: other threads may be reading it
        while len(pages) >= _PAGES_KEPT:
            del pages[next(iter(pages))]
        pages[bookmark.key] = lines
        self._pages = pages
        return lines

    def _renew_bookmark(self, bookmark: Bookmark, now: float) -> Bookmark:
        """Renew a bookmark's pages if half of their lifetime has passed, and return it with the current expiry time."""
        until = max(bookmark.until, self._until.get(bookmark.plan, 0))
        if until - now < bookmark.keep_s / 2:
            until = math.floor(now + bookmark.keep_s)
            keys = bookmark.keys
            kv = self._keys()
            for at in range(0, len(keys), _RENEWED_AT_ONCE):
                some = keys[at : at + _RENEWED_AT_ONCE]
                for key, data in zip(some, kv.get_many(some), strict=True):
                    if data is not None:
                        kv.set(key, data, bookmark.keep_s)
            self._until[bookmark.plan] = until
        return bookmark if until == bookmark.until else replace(bookmark, until=until)


def _placeholder_signatures(bookmark: Bookmark) -> list[Mapping[str, Any]]:
    """Return placeholder signatures with the task ids of a bookmark whose pages are lost."""
    parts = {part.get("task_id"): part for part in bookmark.parts}
    ids = dict.fromkeys((*ids_between(bookmark.first, bookmark.last), *bookmark.named, *parts))
    return [{"task": "", "options": parts.get(task_id, {"task_id": task_id})} for task_id in ids if task_id]
