"""The actions on many tasks that a browser has begun and not finished, for example because its window was closed.

The web console carries out such an action with one request for each page of tasks. If its window is closed, the
action stops halfway. The console lists it, so that an operator can repeat the request for the remaining tasks.

The actions are kept under one key of the state store, so that every console process and every user sees them.
Their requests are therefore masked. A repetition is recognized by a digest of the request as it was sent, which is not
shown either, because it would confirm a guess of a hidden value.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from celeriac._client.protocols import AppLike
from celeriac._core.model.calls.hidden import MASK
from celeriac._core.model.errors import CeleriacError, NoStateStore, RightMissing
from celeriac._core.runtime.unreadable import decode_or_warn
from celeriac._core.runtime.updates import Write, update_key
from celeriac.operations.bulk import digest_of, selection_in

log = logging.getLogger("celeriac.operations")

SILENCE_S = 5.0
"""An action counts as stopped this long after its last page."""
_KEY = "console:unfinished"
_KEPT_S = 7 * 86400
_ACTIONS_MAX = 10


class UnfinishedAction(Struct, frozen=True):
    """An action whose last answer said that another page follows."""

    id: str
    path: str
    """The path of the console's endpoint that carries it out."""
    body: dict[str, Any]
    """The request that repeats it, without hidden values. Of its page, it has only what `selection_in` returns."""
    user: str
    count: int
    """How many tasks it has changed."""
    at: float
    """The end of its latest page, in POSIX seconds."""

    @property
    def is_masked(self) -> bool:
        """Whether its search lacks a hidden value, which an operator has to type again to repeat it."""
        return MASK in ((self.body.get("match") or {}).get("search") or "")


_Actions = dict[str, UnfinishedAction]
_Mask = Callable[[str, Mapping[str, Any]], dict[str, Any]]
"""Returns the body of a request to a path without its hidden values."""


def note_page(app: AppLike, path: str, params: Struct, user: str, answer: Mapping[str, Any], mask: _Mask) -> None:
    """List an action after one of its pages, or stop listing it after the last. Never raises the store's errors.

    Args:
        app: The app whose state store has the list.
        path: The path of the request.
        params: Its parameters. Only the field ``page`` differs between the requests of one action.
        user: Who has made the request.
        answer: The answer, with the ``count`` of changed tasks and a ``cursor``, which is None after the last page.
        mask: Removes the hidden values from a request.
    """
    body = msgspec.to_builtins(params)
    page = body.pop("page")
    body |= selection_in(page)  # a repetition must spare the same rows
    action_id = digest_of(path + msgspec.json.encode(body).decode())

    def change(actions: _Actions) -> None:
        before = actions.pop(action_id, None)
        if answer["cursor"] is not None:
            earlier_count = 0 if before is None else before.count
            count = answer["count"] + earlier_count
            actions[action_id] = UnfinishedAction(action_id, path, body, user, count, time.time())
        actions.update({key: _masked(each, mask) for key, each in actions.items()})

    try:
        _update(app, change)
    except CeleriacError as error:  # the tasks have been changed, and its answer must say so
        log.warning("The list of unfinished actions could not be updated: %s", error)


def stopped_actions(app: AppLike, mask: _Mask) -> list[UnfinishedAction]:
    """Return the unfinished actions that no browser is working on, oldest first, with the ids that dismiss them."""
    try:
        store = app._celeriac.state_store.open("unfinished actions")
    except (NoStateStore, RightMissing):  # the console works without this record
        return []
    (data,) = store.get_many([_KEY])
    stopped = [each for each in _decode(data).values() if SILENCE_S <= time.time() - each.at < _KEPT_S]

    # The process that has stored a request may have hidden less than this one does.
    return [replace(_masked(each, mask), id=_shown_id(each)) for each in stopped]


def dismiss_action(app: AppLike, action_id: str) -> None:
    """Stop listing an action. Idempotent."""

    def change(actions: _Actions) -> None:
        for key in [key for key, each in actions.items() if _shown_id(each) == action_id]:
            del actions[key]

    _update(app, change)


def _masked(action: UnfinishedAction, mask: _Mask) -> UnfinishedAction:
    return replace(action, body=mask(action.path, action.body))


def _shown_id(action: UnfinishedAction) -> str:
    return digest_of(f"{action.path} {action.user} {action.at!r}")


def _update(app: AppLike, change: Callable[[_Actions], object]) -> None:
    try:
        store = app._celeriac.state_store.open("unfinished actions")
    except (NoStateStore, RightMissing):  # the console works without this record
        return

    def write(old: bytes | None) -> Write | None:
        actions = _decode(old)
        change(actions)
        newest = dict([*actions.items()][-_ACTIONS_MAX:])
        new = msgspec.json.encode(newest) if newest else None
        return None if new == old else (new, _KEPT_S)

    update_key(store, _KEY, write)


def _decode(data: bytes | None) -> _Actions:
    # A damaged list must not break the console. The next page of an action replaces it.
    return decode_or_warn(partial(msgspec.json.decode, type=_Actions), _KEY, data) or {}
