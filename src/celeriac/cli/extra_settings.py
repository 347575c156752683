"""Parsing of settings given after ``--``, as in ``celeriac -A proj worker -- worker.prefetch_multiplier=8``."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable
from typing import Any

import click

from celeriac._core.model.stores.urls import mask_url
from celeriac._core.rules.censor import censor
from celeriac._core.rules.flags import flag_of

_TYPED = re.compile(r"\((?P<type>[a-z]+)\)(?P<value>.*)", re.DOTALL)


_TYPES: dict[str, Callable[[str], Any]] = {
    "int": int,
    "float": float,
    "bool": flag_of,
    "str": str,
    "json": json.loads,
    "list": json.loads,
    "tuple": lambda text: tuple(json.loads(text)),
    "dict": json.loads,
}


def read_settings(arguments: Iterable[str]) -> dict[str, Any]:
    """Parse ``key=value`` arguments into settings.

    Dots in a key become underscores, and a key that starts with a dot is prefixed with ``worker``. A value is parsed
    as JSON if possible (8, true, null, ["a"]) and is a string otherwise. A prefix sets the type explicitly: ``(str)8``.
    So ``worker.prefetch_multiplier=8`` gives ``{"worker_prefetch_multiplier": 8}``.

    Raises:
        click.UsageError: An argument is not a valid setting.
    """
    found: dict[str, Any] = {}
    for argument in arguments:
        key, equals, value = argument.partition("=")
        if not equals or not key.strip(".") or "://" in key:
            raise click.UsageError(
                f"{mask_url(argument)!r} is not a setting. After `--` write settings as name=value: "
                "-- worker.prefetch_multiplier=8"
            )

        name = key.strip().lower().replace(".", "_")
        if name.startswith("_"):
            name = f"worker{name}"
        found[name] = _value(key, value)
    return found


def _value(key: str, text: str) -> Any:
    typed = _TYPED.fullmatch(text)
    if typed:
        kind = typed["type"]
        shown = censor(key, typed["value"])
        argument = f"{key}=({kind}){shown}"
        if kind not in _TYPES:
            raise click.UsageError(f"{argument!r}: unknown type {kind!r}; use one of {', '.join(_TYPES)}.")
        try:
            return _TYPES[kind](typed["value"])
        except (ValueError, TypeError) as exc:
            detail = f" ({exc})" if shown == typed["value"] else ""  # the exception may quote the value
            raise click.UsageError(f"{argument!r}: {shown!r} is no {kind}{detail}.") from None

    if text in {"True", "False", "None"}:
        return {"True": True, "False": False, "None": None}[text]
    try:
        return json.loads(text)
    except ValueError:
        return text
