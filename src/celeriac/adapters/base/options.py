"""Validation of URL and transport options: durations, flags, TLS options, credential providers and misspelled names.

An unknown option that is not a likely misspelling usually belongs to another library and is ignored, unless its
name is about TLS.
"""

from __future__ import annotations

import difflib
import importlib
import math
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from typing import Any

from celeriac._core.model.stores.tls import find_tls_options
from celeriac._core.rules.flags import flag_of
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable

DEFAULT_CONNECT_TIMEOUT_S = 4.0
DEFAULT_LEASE_S = 6.0
DEFAULT_DEAD_EXPIRES_S = 30 * 86400.0
"""The defaults of the options of the same names, for an adapter that is created without an app's settings."""

TLS_SWITCHES = ("ssl", "tls", "use_ssl", "broker_use_ssl", "redis_backend_use_ssl")
"""The options that turn TLS on. The value is a flag, or a dictionary of further TLS options."""


def reject_misspelled_options(options: Iterable[object], known: Collection[str], transport: str) -> None:
    """Raise StoreMisconfigured for an unknown option whose name is close to a known one."""
    for name in options:
        if name in known:
            continue
        close = difflib.get_close_matches(str(name), known, n=1, cutoff=0.85)
        if close:
            raise StoreMisconfigured(f"{name} is not an option of the {transport} transport; did you mean {close[0]}?")


def parse_seconds_option(options: Mapping[str, Any], names: tuple[str, ...], default: float) -> float:
    """Return the first positive value among the options `names`, in seconds, or else `default`.

    None and 0 count as unset, because every wait must have a limit.

    Raises:
        StoreMisconfigured: A value is not a finite number.
    """
    for name in names:
        value = options.get(name)
        if value is None or value == "":
            continue

        try:
            seconds = float(value)
        except (TypeError, ValueError) as exc:
            raise StoreMisconfigured(f"{name}={value!r} is not a number of seconds") from exc
        if not math.isfinite(seconds):
            raise StoreMisconfigured(f"{name}={value!r} is not finite; use a number of seconds")

        if seconds > 0:
            return seconds
    return default


def load_credential_provider(provider: Any) -> Callable[[], tuple[str, str]] | None:
    """Return a function that fetches user and password from an object, a class, or the dotted path of either.

    That function raises StoreUnavailable if the provider fails.
    """
    if not provider:
        return None

    try:
        if isinstance(provider, str):
            module, _, name = provider.replace(":", ".").rpartition(".")
            provider = getattr(importlib.import_module(module), name)
        if isinstance(provider, type):
            provider = provider()
        get = provider.get_credentials
    except (ImportError, AttributeError, TypeError, ValueError) as exc:
        raise StoreMisconfigured(
            f"credential_provider={provider!r} cannot be used ({exc}); pass an object with get_credentials(), which "
            "returns a user and a password, its class, or the dotted path of one"
        ) from exc

    def pair() -> tuple[str, str]:
        try:
            values = get()
            # A password without a user belongs to the default user.
            user, password = values if len(values) == 2 else ("", values[0])
        except Exception as exc:
            raise StoreUnavailable(f"the credential_provider failed: {exc!r}") from exc
        return str(user or ""), str(password)

    return pair


def parse_flag(name: str, value: Any) -> bool:
    """Return the value of an option that is true or false, also as text. None is false. Raises StoreMisconfigured."""
    try:
        return value is not None and flag_of(str(value))
    except ValueError:
        raise StoreMisconfigured(f"{name}={value!r}: expected true or false") from None


def refuse_tls_options(url: str, options: Mapping[str, Any], system: str, fix: str) -> None:
    """Raise StoreMisconfigured if `url` or `options` has a TLS option, other than a switch that is off."""
    for name, value in find_tls_options(url, options).items():
        with suppress(ValueError):  # such as a dictionary of TLS options
            if name in TLS_SWITCHES and not flag_of(str(value)):
                continue
        raise StoreMisconfigured(f"the TLS option {name} cannot be applied to {system}; remove it, or {fix}")
