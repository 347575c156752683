"""The actions on many tasks that a browser has begun and not finished, for example because its window was closed.

The web console carries out such an action with one request for each page of tasks. If its window is closed, the
action stops halfway. The console lists it, so that an operator can repeat the request for the remaining tasks.

The actions are kept under one key of the state store, so that every console process and every user sees them.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import msgspec
from msgspec import Struct

from celeriac._client.protocols import AppLike
from celeriac._core.model.errors import CeleriacError, NoStateStore, RightMissing
from celeriac._core.runtime.unreadable import decode_or_warn
from celeriac._core.runtime.updates import Write, update_key
from celeriac.operations.bulk import digest_of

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
    """The request that repeats it, without a page."""
    user: str
    count: int
    """How many tasks it has changed."""
    at: float
    """The end of its latest page, in POSIX seconds."""


_Actions = dict[str, UnfinishedAction]


def note_page(app: AppLike, path: str, params: Struct, user: str, answer: Mapping[str, Any]) -> None:
    """List an action after one of its pages, or stop listing it after the last. Never raises the store's errors.

    Args:
        app: The app whose state store has the list.
        path: The path of the request.
        params: Its parameters. Only the field ``page`` differs between the requests of one action.
        user: Who has made the request.
        answer: The answer, with the ``count`` of changed tasks and a ``cursor``, which is None after the last page.
    """
    body = msgspec.to_builtins(params)
    del body["page"]
    action_id = digest_of(path + msgspec.json.encode(body).decode())

    def change(actions: _Actions) -> None:
        before = actions.pop(action_id, None)
        if answer["cursor"] is not None:
            earlier_count = 0 if before is None else before.count
            count = answer["count"] + earlier_count
            actions[action_id] = UnfinishedAction(action_id, path, body, user, count, time.time())

    try:
        _update(app, change)
    except CeleriacError as error:  # the tasks have been changed, and its answer must say so
        log.warning("The list of unfinished actions could not be updated: %s", error)


def stopped_actions(app: AppLike) -> list[UnfinishedAction]:
    """Return the unfinished actions that no browser is working on, oldest first."""
    try:
        store = app._celeriac.state_store.open("unfinished actions")
    except (NoStateStore, RightMissing):  # the console works without this record
        return []
    (data,) = store.get_many([_KEY])
    actions = _decode(data)
    return [each for each in actions.values() if SILENCE_S <= time.time() - each.at < _KEPT_S]


def dismiss_action(app: AppLike, action_id: str) -> None:
    """Stop listing an action. Idempotent."""
    _update(app, lambda actions: actions.pop(action_id, None))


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
