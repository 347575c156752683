"""The log of who did what. It has the parameters of each action, without the values that are hidden elsewhere."""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import asdict

from celeriac._core.model.calls.hidden import MASK
from celeriac.console.access import Grant
from celeriac.operations import Operations

_LEFT_OUT = frozenset({"args_json", "kwargs_json", "value_json", "page"})
"""The arguments of a task and the value of an event may be secret, whatever their names are."""


def log_action(
    operations: Operations, grant: Grant, path: str, params: Struct, *, status: int, count: int | None
) -> None:
    """Log an action with its HTTP status, and the number of tasks that it has changed. It connects to nothing."""
    shown = {name: value for name, value in asdict(params).items() if value and name not in _LEFT_OUT}
    show_words = operations.tasks.shown_words

    for name, value in shown.items():
        if isinstance(value, Struct):  # a filter
            given = {field: each for field, each in asdict(value).items() if each is not None}
            shown[name] = {field: show_words(each) if field == "search" else each for field, each in given.items()}

    if "key" in shown and path.startswith("limits/") and not operations.limits.shows_keys(shown["name"]):
        shown["key"] = MASK
    elif "key" in shown and path.startswith("queues/"):
        # A key that was refused may be a secret without its name, or with a mistyped one.
        shown["key"] = MASK if status >= 400 else show_words(shown["key"])

    if status >= 400:
        outcome = f"failed with status {status}"
    elif count is None:
        outcome = "done"
    else:
        outcome = f"done, {count:,} changed"
    grant.log_action(f"{path} {shown!r}", outcome, count)
