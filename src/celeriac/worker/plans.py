"""What follows tasks, where it is kept in pages in the result store: written before the messages that refer to it, read
by who runs a task, deleted when a settlement that has passed them is committed (`worker.link`).

A process keeps the pages it has read last, so that the steps of a chain cost one read per page.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from celeriac.model.derived_ids import ids_between
from celeriac.model.errors import DecodeError
from celeriac.model.plans import Following, NextStep, PlanPage, RemainingSteps
from celeriac.model.ports import Kv
from celeriac.wire.plans import Bookmark, advance_bookmark, bookmark_of, decode_page

_PAGES_KEPT = 16
_RENEWED_AT_ONCE = 16
"""So many pages are in memory while a plan is renewed."""


class StoredPlans:
    """`Plans` in a store of keys.

    :param keys: that store, opened; raises NotImplementedError if there is none
    """

    def __init__(self, keys: Callable[[], Kv]) -> None:
        self._keys = keys
        self._pages: dict[str, Sequence[Any]] = {}
        self._until: dict[str, int] = {}
        """Until when plans are kept that this process has renewed: other messages do not know of it."""

    def write(self, pages: Mapping[str, PlanPage]) -> None:
        """Have these pages there."""
        keys = self._keys()
        for key, page in pages.items():
            keys.set(key, page.data, page.keep_s)

    def turn(self, following: Following, accept: frozenset[str], now: float) -> NextStep:
        """The next of the steps that follow."""
        passed: tuple[str, ...] = ()
        while True:
            step, before = following[-1], following[:-1]
            bookmark = bookmark_of(step)
            if bookmark is None:
                return NextStep(step, before, passed)
            lines = self._lines(bookmark, accept)
            now_at, line = lines[bookmark.line], bookmark.line + 1
            page = bookmark.page
            if line == len(lines):
                passed = (*passed, bookmark.key)
                page, line = page + 1, 0
            if page < bookmark.pages:
                before = (*before, self._renewed(advance_bookmark(bookmark, now_at, page, line), now).to_signature())
            following = (*before, now_at)

    def behind(self, following: Following, accept: frozenset[str]) -> RemainingSteps:
        """All that follow, and the pages they were read from."""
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
                    lines = self._lines(bookmark, accept)[bookmark.line :]
                except DecodeError:
                    found.extend(_told_of(bookmark))
                    break
                keys.append(bookmark.key)
                inner = self.behind(lines, accept)
                found += inner.signatures
                keys += inner.pages
                page = bookmark.page + 1
                bookmark = None if page == bookmark.pages else advance_bookmark(bookmark, lines[-1], page, 0)
        return RemainingSteps(found, tuple(keys))

    def renew(self, following: Following, now: float) -> Following:
        """Let pages live on."""
        bookmark = bookmark_of(following[-1]) if following else None
        return following if bookmark is None else (*following[:-1], self._renewed(bookmark, now).to_signature())

    def _lines(self, bookmark: Bookmark, accept: frozenset[str]) -> Sequence[Any]:
        known = self._pages.get(bookmark.key)
        if known is not None and bookmark.line < len(known):
            return known
        data = self._keys().get_many([bookmark.key])[0]
        if data is None:
            days = bookmark.keep_s / 86400
            raise DecodeError(
                f"what follows this task cannot be found in the result store ({bookmark.key}): it is kept there for "
                f"{days:.0f} days after its last use, and all who send and run tasks need the same result_backend"
            )
        lines = decode_page(data, bookmark, accept)
        pages = dict(self._pages)  # others may read it meanwhile
        while len(pages) >= _PAGES_KEPT:
            del pages[next(iter(pages))]
        pages[bookmark.key] = lines
        self._pages = pages
        return lines

    def _renewed(self, bookmark: Bookmark, now: float) -> Bookmark:
        """The bookmark; when half of its time is over, its pages begin theirs anew."""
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


def _told_of(bookmark: Bookmark) -> list[Mapping[str, Any]]:
    """Signatures that name the tasks behind a bookmark whose pages are lost."""
    parts = {part.get("task_id"): part for part in bookmark.parts}
    ids = dict.fromkeys((*ids_between(bookmark.first, bookmark.last), *bookmark.named, *parts))
    return [{"task": "", "options": parts.get(task_id, {"task_id": task_id})} for task_id in ids if task_id]
