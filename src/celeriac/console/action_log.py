"""The log of who did what. It has the parameters of each action, without the values that are hidden elsewhere."""

from __future__ import annotations

from functools import partial

from msgspec import Struct
from msgspec.structs import asdict

from celeriac._client.key_secret import has_key_secret
from celeriac._core.model.calls.hidden import ALL_HIDDEN, MASK, HiddenArguments
from celeriac._core.monitoring.search import without_hidden_values
from celeriac.app.base import Celeriac
from celeriac.console.access import Grant

_LEFT_OUT = frozenset({"args_json", "kwargs_json", "value_json", "page"})
"""The arguments of a task and the value of an event may be secret, whatever their names are."""


def log_action(app: Celeriac, grant: Grant, path: str, params: Struct, *, status: int, count: int | None) -> None:
    """Log an action with its HTTP status, and the number of tasks that it has changed. It connects to nothing."""
    shown = {name: value for name, value in asdict(params).items() if value and name not in _LEFT_OUT}
    show_words = partial(without_hidden_values, hidden=_hidden_in_words(app))

    for name, value in shown.items():
        if isinstance(value, Struct):  # a filter
            given = {field: each for field, each in asdict(value).items() if each is not None}
            shown[name] = {field: show_words(each) if field == "search" else each for field, each in given.items()}

    if "key" in shown and path.startswith("limits/") and not _shows_keys(app, shown["name"]):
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


def _hidden_in_words(app: Celeriac) -> HiddenArguments:
    """Return whose values to hide in search words and keys. These name no task, so any encryption hides them all."""
    return ALL_HIDDEN if has_key_secret(app.conf) else HiddenArguments.of(app.conf["task_hidden_arguments"] or ())


def _shows_keys(app: Celeriac, limit_name: str) -> bool:
    """Return whether a task declares a limit, and none hides its keys."""
    declared = [task._celeriac.policy.limits for task in list(app.tasks.values())]
    found = [limit for limits in declared if limits is not None for limit in limits.shared if limit.name == limit_name]
    return bool(found) and not any(limit.hides_key for limit in found)
