"""Bundles in eager mode, where each call has ended when its `delay` returns, and no store is used."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from celeriac._client.protocols import AppLike
from celeriac._core.model.calls.call import RequestFields
from celeriac._core.model.errors import NotFound
from celeriac._core.model.ids import new_id
from celeriac._core.model.marks.cancel_scope import decode_scope
from celeriac._features.bundles.filling import refuse_if_closed
from celeriac._features.bundles.ledger import CANCELLED, FAILED, SUCCEEDED, BundleCounts, Root
from celeriac._features.bundles.members import value_of
from celeriac._features.bundles.on_end import call_of
from celeriac._features.bundles.stored import BundleState
from celeriac.canvas.eager import watching_calls

_bundles: WeakKeyDictionary[AppLike, dict[str, _Calls]] = WeakKeyDictionary()
"""The eager bundles of each app, by name."""


class _Calls:
    """The state of one eager bundle. It is the `CallWatcher` of the calls that are sent in its blocks."""

    def __init__(self) -> None:
        self.root = Root(new_id())
        self.is_paused = False
        self.block_count = 0
        """The number of blocks that are under way. An inner one is that of one of its own calls."""
        self.values: dict[tuple[str, bool], int] = {}
        """The values of the slots, by the task id and whether a group follows."""

    def admit(self, call: RequestFields) -> RequestFields:
        """Put a new call into the bundle's scope, which its later steps inherit."""
        return replace(call, cancel_scope=decode_scope(call.cancel_scope).under(self.root.id).encode())

    def count(self, call: RequestFields, state: str | None, follow_ups: Sequence[RequestFields]) -> None:
        """Count a task that has run, unless a single later step takes its place."""
        heir_count = sum(map(self._is_member, follow_ups))
        if not self._is_member(call) or heir_count == 1:
            return

        # The last task of a replacement has the id of the replaced one, which counts too if a group has replaced it.
        key = (call.id, bool(heir_count))
        self.values[key] = SUCCEEDED if heir_count or state is None else value_of(state)

    def _is_member(self, call: RequestFields) -> bool:
        return self.root.id in decode_scope(call.cancel_scope).ancestors


class EagerBundle:
    """The eager bundle with a name, which is also its own block. The methods are those of `StoredBundle`."""

    def __init__(self, app: AppLike, name: str) -> None:
        self._app = app
        self._name = name
        self._by_name = _bundles.setdefault(app, {})
        self._closes = False

    @property
    def _calls(self) -> _Calls:
        if self._name not in self._by_name:
            raise NotFound("bundle", f"there is no bundle named {self._name!r}")
        return self._by_name[self._name]

    def open(self, on_end: dict[str, Any] | None, *, closes: bool, is_async: bool) -> EagerBundle:
        """Create the bundle or find it. The name of one that has ended is free, because the next test may use it."""
        del is_async
        calls = self._by_name.get(self._name)
        if calls is None or calls.root.ended_by:
            calls = _Calls()
            self._by_name[self._name] = calls

        is_own_call = calls.block_count > 0
        if not is_own_call:
            refuse_if_closed(self._name, calls.root)
        calls.root = replace(calls.root, on_end=calls.root.on_end or on_end)
        calls.block_count += 1
        self._closes = closes and not is_own_call
        return self

    def collecting(self) -> AbstractContextManager[None]:
        """Return a context manager in which the calls that run are counted."""
        return watching_calls(self._calls)

    def finish(self, error: BaseException | None) -> None:
        """End the block."""
        self._calls.block_count -= 1
        if self._closes and error is None:
            self.close()
        else:
            self._end_if_done()

    def counts(self) -> BundleCounts:
        """Count its calls."""
        counts = Counter(self._calls.values.values())
        return BundleCounts(waiting=0, succeeded=counts[SUCCEEDED], failed=counts[FAILED], cancelled=counts[CANCELLED])

    def state(self) -> BundleState:
        """Return its state."""
        calls = self._calls
        if calls.root.is_cancelled:
            return "cancelled"
        if calls.root.ended_by:
            return "ended"
        if calls.is_paused:
            return "paused"
        return "closed" if calls.root.is_closed else "open"

    def close(self) -> None:
        """Close it."""
        self._calls.root = replace(self._calls.root, is_closed=True)
        self._end_if_done()

    def pause(self) -> None:
        """Change only its state, as eager mode ignores all that would delay a call."""
        self._calls.is_paused = True

    def resume(self) -> None:
        """Undo `pause`."""
        self._calls.is_paused = False

    def cancel(self, *, wait: bool) -> None:
        """Cancel it. None of its calls is waiting."""
        del wait
        if not self._calls.root.ended_by:
            self._calls.root = replace(self._calls.root, is_cancelled=True)
            self.close()

    def _end_if_done(self) -> None:
        calls = self._calls
        if not calls.root.is_closed or calls.root.ended_by or calls.block_count:
            return

        calls.root = replace(calls.root, ended_by=new_id())
        if calls.root.on_end is not None:
            with watching_calls(None):
                call_of(self._app, calls.root.on_end, self.counts()).apply_async()
