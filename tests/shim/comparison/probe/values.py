"""Record a value in a form that is the same in every run and on every host."""

from __future__ import annotations

import datetime as dt
import inspect
import re
import socket
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from shim.comparison.probe.records import record

_PLAIN = (type(None), bool, int, float, str, bytes, dt.timedelta, dt.datetime)
_COLLECTIONS = ("list", "tuple", "set")
_DEPTH_MAX = 3
_TEXT_LENGTH_MAX = 120

_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_PLACEHOLDERS = {
    _UUID: "<id>",
    re.compile(r"127\.0\.0\.1:\d+"): "<server>",
    re.compile(r"gen\d+@"): "gen@",
    re.compile(rf"(?<=['@]){re.escape(socket.gethostname())}(?=')"): "<host>",
    re.compile(r"0x[0-9a-f]+"): "<address>",
}
_VARYING_PATH = re.compile(
    r"""
    [.\[] (date_done | eta | last_run_at | runtime | startup_time | time_start | uptime) \]? $  # times
    | [.\[] (authkey | full_hostname | ident | pid | port | processes | sentinel | worker_pid) \]? $  # of one process
    | \[ (clock | prefetch_count | rusage | total | writes) \]  # counters, and what adapts to the load
    | ^timer\.queue
    """,
    re.VERBOSE,
)
"""The places whose values change from run to run. Only their types are compared."""


def family(value: object) -> str:
    """Return the type as far as a program can tell it without naming a class of either library."""
    for cls in (*_PLAIN, list, tuple):
        if isinstance(value, cls):
            return cls.__name__
    if isinstance(value, (set, frozenset)):
        return "set"
    if isinstance(value, Mapping):
        return "mapping"
    return "callable" if callable(value) else "object"


def describe(path: str, value: Any, depth: int = 0) -> None:
    """Record the type of a value, and then the value itself, its first item, or its keys with their values."""
    kind = family(value)
    record("type", path, kind)

    has_plain_items = kind in _COLLECTIONS and all(isinstance(item, _PLAIN) for item in value)
    if isinstance(value, _PLAIN) or has_plain_items:
        record("value", path, _steady_text(path, value))
    elif kind in ("list", "tuple") and depth < _DEPTH_MAX:
        describe(f"{path}[0]", value[0], depth + 1)
    elif type(value) is dict and depth < _DEPTH_MAX:
        keys = sorted(key for key in value if isinstance(key, str) and not _UUID.search(key))
        record("keys", path, keys)
        for key in keys:
            describe(f"{path}[{key}]", value[key], depth + 1)


def _steady_text(path: str, value: Any) -> str:
    if value is not None and _VARYING_PATH.search(path):
        return "<varies>"
    if family(value) == "set":
        value = sorted(value, key=repr)

    text = repr(value).replace(str(Path.cwd()), "<folder>")
    if "Traceback (most" in text:
        return "<traceback>"
    for pattern, placeholder in _PLACEHOLDERS.items():
        text = pattern.sub(placeholder, text)
    return text[:_TEXT_LENGTH_MAX]


def describe_parameters(path: str, function: Callable[..., object]) -> None:
    """Record the parameters that can be passed by name, and whether any other name is accepted."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):  # written in C
        return

    named = [one.name for one in parameters if one.kind in (one.POSITIONAL_OR_KEYWORD, one.KEYWORD_ONLY)]
    takes_any = any(one.kind is one.VAR_KEYWORD for one in parameters)
    record("call", path, {"named": [name for name in named if name != "self"], "takes_any": takes_any})
