"""The log of who did what. It has the parameters of each action, without the values that are hidden elsewhere."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec import Struct
from msgspec.structs import asdict

from celeriac._core.model.calls.hidden import MASK
from celeriac.console.access import Grant
from celeriac.operations import Operations
from celeriac.operations.bulk import selection_in

_LEFT_OUT = frozenset({"args_json", "kwargs_json", "value_json", "page"})
"""The arguments of a task and the value of an event may be secret, whatever their names are."""


def masked_request(
    operations: Operations, path: str, body: Mapping[str, Any], *, is_refused: bool = False
) -> dict[str, Any]:
    """Return the parameters of an action without its hidden values, for whatever stores or repeats them.

    Idempotent. A search that hides nothing stays as it was typed, so that sending it again is the same request.
    """
    shown = {name: value for name, value in body.items() if name not in _LEFT_OUT}

    def masked_words(text: str) -> str:
        words = operations.tasks.shown_words(text)
        return words if MASK in words else text

    if search := (shown.get("match") or {}).get("search"):
        shown["match"] = {**shown["match"], "search": masked_words(search)}

    key = shown.get("key")
    if key and path.startswith("limits/") and not operations.limits.shows_keys(shown["name"]):
        shown["key"] = MASK
    elif key and path.startswith("queues/"):
        # A key that was refused may be a secret without its name, or with a mistyped one.
        shown["key"] = MASK if is_refused else masked_words(key)
    return shown


def log_action(
    operations: Operations, grant: Grant, path: str, params: Struct, *, status: int, count: int | None
) -> None:
    """Log an action with its HTTP status, and the number of tasks that it has changed. It connects to nothing."""
    given = {name: value for name, value in asdict(params).items() if value}
    for name, value in given.items():
        if isinstance(value, Struct):  # a filter
            given[name] = {field: each for field, each in asdict(value).items() if each is not None}
    given |= selection_in(given.get("page", {}))
    shown = masked_request(operations, path, given, is_refused=status >= 400)

    if status >= 400:
        outcome = f"failed with status {status}"
    elif count is None:
        outcome = "done"
    else:
        outcome = f"done, {count:,} changed"
    grant.log_action(f"{path} {shown!r}", outcome, count)
