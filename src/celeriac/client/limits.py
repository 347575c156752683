"""Resolution of a task's options for rate limits, concurrency limits and uniqueness."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, TypeVar

from celeriac.core.durations import seconds_of
from celeriac.core.limits import key_arguments, rate_interval_s
from celeriac.model.policy import Debounce, LaneRule, TaskLimits, Uniqueness
from celeriac.settings import Settings
from celeriac.settings.serializers import key_secret

T = TypeVar("T")

_DEBOUNCE_MAX_FACTOR = 10


def make_limits(
    option: Callable[[str], Any], function: Callable[..., Any], conf: Settings | None = None
) -> TaskLimits | None:
    """Return the limits of a task, or None if it has none.

    Args:
        option: Returns the value of a task option, or None.
        function: The task's body.
        conf: The settings. Without them, only the task's own options count.

    Raises:
        ValueError: An option is invalid. The message names it.
    """
    interval_s = _parsed(option, "rate_limit", rate_interval_s)
    if conf is not None and conf["worker_disable_rate_limits"]:
        interval_s = 0.0
    elif conf is not None and option("rate_limit") is None:
        interval_s = rate_interval_s(conf["task_default_rate_limit"])
    scope = option("rate_scope")
    concurrency = option("max_concurrency")
    if scope not in (None, "worker", "global"):
        raise ValueError(f"rate_scope: {scope!r} is not a scope; use 'worker' or 'global'")
    if concurrency is not None and (type(concurrency) is not int or concurrency < 1):
        raise ValueError(f"max_concurrency: {concurrency!r} is not a whole number from 1; use None for no limit")
    by = _parsed(option, "limit_by", partial(key_arguments, function))
    secret = key_secret(conf) if by and conf is not None else b""
    limits = TaskLimits(interval_s, scope == "global", concurrency or 0, by, secret)
    return None if limits == TaskLimits() else limits


def make_lane_rule(
    option: Callable[[str], Any], function: Callable[..., Any], conf: Settings | None = None
) -> LaneRule | None:
    """Return a task's `fair_by` or `ordered_by`, or None if it has neither. Arguments as for `make_limits`."""
    keys = {name: _parsed(option, name, partial(key_arguments, function)) for name in ("ordered_by", "fair_by")}
    given = [name for name in (*keys, "limit_by") if option(name)]
    if len(given) > 1:
        raise ValueError(f"{given[0]} cannot be combined with {given[1]}, because a call waits in only one lane")
    if not any(keys.values()):
        return None
    secret = b"" if conf is None else key_secret(conf)
    if keys["fair_by"]:
        return LaneRule(keys["fair_by"], is_ordered=False, secret=secret)
    if option("acks_late") is False:
        raise ValueError("ordered_by cannot be combined with acks_late=False: the next call would start during the run")
    for name in ("priority", "debounce"):
        if option(name) not in (None, 0, "normal"):
            raise ValueError(
                f"ordered_by cannot be combined with {name}: calls run in the order in which they are sent"
            )
    return LaneRule(keys["ordered_by"], is_ordered=True, secret=secret)


def make_uniqueness(option: Callable[[str], Any], function: Callable[..., Any]) -> Uniqueness | None:
    """Return which calls of a task are duplicates, or None if it is not unique. Arguments as for `make_limits`."""
    for_s = 0.0 if option("unique_for") is None else _parsed(option, "unique_for", seconds_of)
    by = _parsed(option, "unique_by", partial(key_arguments, function))
    if option("unique_by") is None:
        return Uniqueness(for_s) if for_s else None
    if option("unique_for") is None:
        raise ValueError("unique_by needs unique_for, the number of seconds in which equal calls give one task")
    return Uniqueness(for_s, by) if for_s else None


def make_debounce(option: Callable[[str], Any], function: Callable[..., Any]) -> Debounce | None:
    """Return which calls of a task are superseded, or None if it is not debounced. Arguments as for `make_limits`."""
    if option("debounce") is None:
        for name in ("debounce_by", "debounce_max"):
            if option(name) is not None:
                raise ValueError(f"{name} needs debounce, the number of seconds for which a call waits for a later one")
        return None
    wait_s = _parsed(option, "debounce", seconds_of)
    max_s = _DEBOUNCE_MAX_FACTOR * wait_s
    if option("debounce_max") is not None:
        max_s = _parsed(option, "debounce_max", seconds_of)
    if not wait_s:
        raise ValueError("debounce: 0 is not a positive duration; use None to run every call")
    if max_s <= wait_s:
        raise ValueError(f"debounce_max: {max_s:g} s is not above debounce ({wait_s:g} s); raise it or leave it out")
    if option("unique_for"):
        raise ValueError("debounce cannot be combined with unique_for; remove one of them")
    expires = option("expires")
    if isinstance(expires, (int, float, timedelta)) and 0 < seconds_of(expires) <= wait_s:
        raise ValueError(f"expires: every call would expire within its debounce ({wait_s:g} s); raise it")
    by = None if option("debounce_by") is None else _parsed(option, "debounce_by", partial(key_arguments, function))
    return Debounce(wait_s, max_s, by)


def _parsed(option: Callable[[str], Any], name: str, parse: Callable[[Any], T]) -> T:
    try:
        return parse(option(name))
    except ValueError as exc:
        raise ValueError(f"{name}: {exc}") from None
