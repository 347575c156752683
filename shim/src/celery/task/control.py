"""Legacy remote control functions that use the current app."""

from typing import Any

from celeriac._state import get_current_app

__all__ = ["broadcast", "discard_all", "inspect", "ping", "rate_limit", "revoke", "time_limit"]


def broadcast(command: str, *args: Any, **options: Any) -> Any:
    """Call `Control.broadcast` on the current app."""
    return get_current_app().control.broadcast(command, *args, **options)


def discard_all(*args: Any, **options: Any) -> int:
    """Call `Control.purge` on the current app."""
    return get_current_app().control.purge(*args, **options)


def inspect(*args: Any, **options: Any) -> Any:
    """Call `Control.inspect` on the current app."""
    return get_current_app().control.inspect(*args, **options)


def ping(*args: Any, **options: Any) -> Any:
    """Call `Control.ping` on the current app."""
    return get_current_app().control.ping(*args, **options)


def rate_limit(*args: Any, **options: Any) -> Any:
    """Call `Control.rate_limit` on the current app."""
    return get_current_app().control.rate_limit(*args, **options)


def revoke(*args: Any, **options: Any) -> Any:
    """Call `Control.revoke` on the current app."""
    return get_current_app().control.revoke(*args, **options)


def time_limit(*args: Any, **options: Any) -> Any:
    """Call `Control.time_limit` on the current app."""
    return get_current_app().control.time_limit(*args, **options)
