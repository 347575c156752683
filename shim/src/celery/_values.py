"""Conversion of the forms of settings and options that Celery accepts and Celeriac refuses.

Importing ``celery`` installs this module as the `Converter` of `celeriac._core.model.advice.tolerance`, so that values
pass through it before Celeriac checks them. A form with one clear meaning, such as ``"3600"``, is converted silently. A
doubtful one gets a warning. Any other value is returned unchanged, so that the usual check refuses it.

Each conversion is a function of the name, which is only for warnings, and the value. The tables named ``_BY_...`` say
which conversion applies to which setting or option.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import timedelta
from typing import Any, SupportsFloat

from celeriac._core.model.advice.tolerance import refuse_or_warn
from celeriac._core.model.message import PRIORITY_MAX
from celeriac._settings.defaults import SETTINGS, Setting
from celeriac._settings.sources import parse_text

_Conversion = Callable[[str, Any], Any]
_WARNINGS_MAX = 100
_RETRY_NUMBERS = frozenset({"max_retries", "interval_start", "interval_step", "interval_max"})

warnings: dict[str, str] = {}
"""The text of each warning, and the name of its setting or option, for ``doctor``."""


def convert_setting(name: str, value: Any) -> Any:
    """Return the value to use for a known setting."""
    setting = SETTINGS[name]
    if value is setting.default:
        return value
    # A setting that takes effect and has no old uppercase name counts as Celeriac's own. Celery's forms do not apply to
    # it. But it may come from the same ini file as Celery's settings, so text is parsed.
    if not setting.old and setting.status == "used":
        return parse_text(name, value) if isinstance(value, str) and value.strip() else value
    # A setting that Celery has too. Its kind names the type of its values, such as "flag", "secs" or "texts" (a list of
    # strings), and ends with "?" if None is allowed. A kind that is not a string is a tuple of the allowed values.
    kind = setting.kind if isinstance(setting.kind, str) else "text"
    if _is_empty(value):
        return _empty_setting(setting, kind, value)
    convert = _BY_SETTING.get(name) or _BY_KIND.get(kind.rstrip("?"))
    converted = value if convert is None else convert(name, value)
    return _empty_setting(setting, kind, None) if converted is None else converted


def _empty_setting(setting: Setting, kind: str, value: Any) -> Any:
    """Return what None, False or an empty text means for a setting of this kind."""
    if kind == "flag" or (value is False and kind == "flag?"):
        return False
    if kind == "map":
        return {}
    if kind.endswith("?"):
        return None
    if kind in {"text", "texts"} and setting.default:
        _warn(setting.name, f"{value!r} is not a name", f"{setting.default!r} is used")
    return setting.default


def convert_option(name: str, value: Any) -> Any:
    """Return the value to use for an option of a call. None means that it is not given."""
    if _is_empty(value) or (isinstance(value, (int, list, tuple, dict, set)) and not value):
        if name == "queue":
            _warn(name, f"{value!r} is not a queue; give its name", "it is ignored")
        return {"args": (), "kwargs": {}}.get(name)
    convert = _BY_CALL_OPTION.get(name)
    return value if convert is None else convert(name, value)


def convert_task_options(task: Any) -> None:
    """Convert the options of a task. A changed value is set on the task object, so its classes stay as they are."""
    attributes: dict[str, Any] = {}
    for owner in (*reversed(type(task).__mro__), task):
        attributes.update(vars(owner))
    for name, convert in _BY_TASK_OPTION.items():
        value = attributes.get(name)
        if name not in attributes or hasattr(value, "__get__"):  # not set, a property, or the default from the settings
            continue
        converted = convert(name, value)
        if converted is not value:
            vars(task)[name] = converted


def _warn(name: str, problem: str, consequence: str) -> None:
    if len(warnings) < _WARNINGS_MAX:
        warnings[f"{name}: {problem} ({consequence})"] = name
    refuse_or_warn(ValueError(f"{name}: {problem}"), consequence)


def _is_empty(value: Any) -> bool:
    return value is None or value is False or (isinstance(value, str) and not value)


def _unless_empty(_name: str, value: Any) -> Any:
    return None if _is_empty(value) else value


def _flag(name: str, value: Any) -> bool | None:
    if isinstance(value, str) and value.strip().lower() in {"0", "false", "no", "off", "none"}:
        _warn(name, f"{value!r} is text; to turn it off, give False", "as in Celery, any text counts as True")
    return None if value is None else bool(value)


def _number(_name: str, value: Any) -> Any:
    if type(value) in {int, float}:
        return value
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, (str, SupportsFloat)):
        with suppress(TypeError, ValueError):
            number = float(value)
            return int(number) if number.is_integer() else number
    return value


def _amount(name: str, value: Any) -> Any:
    """Convert a number that cannot be negative."""
    number = _number(name, _unless_empty(name, value))
    if isinstance(number, (int, float)) and number < 0:
        _warn(name, f"{value!r} is negative", "it counts as None")
        return None
    return number


def _duration(name: str, value: Any) -> Any:
    return value if isinstance(value, timedelta) else _amount(name, value)


def _whole(name: str, value: Any) -> Any:
    number = _number(name, value)
    return int(number) if isinstance(number, float) and math.isfinite(number) else number


def _count(name: str, value: Any) -> Any:
    return _whole(name, _amount(name, value))


def _priority(name: str, value: Any) -> Any:
    """Convert a priority to a whole number from 0 to `PRIORITY_MAX`. A call later limits it to its broker's range."""
    number = _whole(name, _unless_empty(name, value))
    if isinstance(number, int) and not 0 <= number <= PRIORITY_MAX:
        _warn(name, f"{value!r} is out of range", "the nearest is used")
        return min(max(number, 0), PRIORITY_MAX)
    return number


def _rate(name: str, value: Any) -> Any:
    return value if isinstance(value, (str, bool)) else _amount(name, value)


def _delivery_mode(name: str, value: Any) -> Any:
    mode = _whole(name, value) or None
    if isinstance(mode, int) and mode not in {1, 2}:
        _warn(name, f"{value!r} is neither 1 nor 2", "messages are persistent")
        return 2
    return mode


def _text(_name: str, value: Any) -> str:
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    return value if isinstance(value, str) else str(value)


def _plain_text(_name: str, value: Any) -> Any:
    """Convert a member of an enum of strings to its value. ``str(value)`` would give the member's name instead."""
    return str.__str__(value) if isinstance(value, str) else value


def _exchange_name(name: str, value: Any) -> Any:
    return _plain_text(name, value) if isinstance(value, str) else getattr(value, "name", value)


def _log_level(_name: str, value: Any) -> Any:
    return logging.getLevelName(value) if isinstance(value, int) else value


def _class_path(_name: str, value: Any) -> Any:
    return f"{value.__module__}:{value.__qualname__}" if isinstance(value, type) else value


def _items(_name: str, value: Any) -> Any:
    if _is_empty(value):
        return ()
    if isinstance(value, str):
        return tuple(value.replace(",", " ").split())
    is_other_collection = isinstance(value, Iterable) and not isinstance(value, (list, tuple, set, frozenset))
    return tuple(value) if is_other_collection else value


def _queues(_name: str, value: Any) -> Any:
    return tuple(value) if isinstance(value, Iterator) else value


def _mapping(_name: str, value: Any) -> Any:
    if isinstance(value, (list, tuple)):
        with suppress(TypeError, ValueError):
            return dict(value)
    return value


def _retry_policy(name: str, value: Any) -> Any:
    if not isinstance(value, Mapping):
        return value
    policy = {}
    for key, item in value.items():
        if key in _RETRY_NUMBERS:
            policy[key] = _amount(f"{key} in {name}", item)
        elif key == "retry_errors":
            policy[key] = item
        else:
            _warn(name, f"the key {key!r} is not supported", "it has no effect")
    return policy


def _table(*rows: tuple[_Conversion, str]) -> dict[str, _Conversion]:
    return {name: convert for convert, names in rows for name in names.split()}


# A setting is converted by its name if `_BY_SETTING` has it, and otherwise by its kind.
_BY_KIND = _table(
    (_count, "count concurrency protocol"),
    (_delivery_mode, "mode"),
    (_duration, "secs"),
    (_flag, "flag"),
    (_items, "texts"),
    (_mapping, "map"),
    (_number, "number"),
    (_plain_text, "any text zone"),
    (_priority, "priority"),
    (_rate, "rate"),
)
_BY_SETTING = _table(
    (_amount, "broker_connection_max_retries cassandra_entry_ttl elasticsearch_timeout"),
    (_class_path, "worker_autoscaler worker_pool"),
    (_count, "cassandra_port elasticsearch_max_retries"),
    (_exchange_name, "task_default_exchange"),
    (_log_level, "worker_redirect_stdouts_level"),
    (_queues, "task_queues"),
)
_OF_CALLS_AND_TASKS = _table(
    (_amount, "soft_time_limit time_limit"),
    (_delivery_mode, "delivery_mode"),
    (_priority, "priority"),
)
_BY_CALL_OPTION = _OF_CALLS_AND_TASKS | _table(
    (_count, "group_index replaced_task_nesting retries"),
    (_flag, "confirm_publish"),
    (_mapping, "headers"),
    (_number, "countdown expires"),
    (_retry_policy, "retry_policy"),
    (_text, "argsrepr group_id kwargsrepr parent_id reply_to root_id shadow task_id"),
)
_BY_TASK_OPTION = _OF_CALLS_AND_TASKS | _table(
    (_flag, "acks_late acks_on_failure acks_on_failure_or_timeout acks_on_timeout reject_on_worker_lost"),
    (_flag, "ignore_result store_errors_even_if_ignored track_started"),
    (_items, "autoretry_for dont_autoretry_for throws"),
    (_number, "default_retry_delay max_retries retry_backoff_max"),
    (_rate, "rate_limit"),
    (_unless_empty, "expires queue serializer"),
    (_whole, "resultrepr_maxsize"),
)


_WORKER_ALIASES = {
    "pool_cls": "pool",
    "state_db": "statedb",
    "task_soft_time_limit": "soft_time_limit",
    "task_time_limit": "time_limit",
}
_NEEDLESS_WORKER_OPTIONS = frozenset(
    {"O", "optimization", "pool_putlocks", "quiet", "timer_precision", "use_eventloop", "without_gossip"}
)
"""The worker options that are dropped. They tune a mechanism that Celeriac lacks, or ask for what it does anyway."""
_OPTIONS_OF_THE_COMMAND = frozenset({"detach", "executable", "gid", "no_color", "pidfile", "uid", "umask"})
"""Options that Celery's command also passes to its worker. The worker's `start` uses `pidfile`, and ignores the rest."""


def native_worker_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of Celery's ``Worker(...)`` as Celeriac's worker takes them."""
    dropped = _NEEDLESS_WORKER_OPTIONS | _OPTIONS_OF_THE_COMMAND
    native = {name: value for name, value in options.items() if name not in dropped}
    for alias, name in _WORKER_ALIASES.items():
        value = native.pop(alias, None)
        if value is not None and native.get(name) is None:
            native[name] = value

    if "pool" in native:
        native["pool"] = _class_path("pool", native["pool"])
    return native
