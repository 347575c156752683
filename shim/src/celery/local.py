"""Proxies for objects that are resolved on use."""

from typing import Any

from celeriac._state import Proxy

__all__ = ["PromiseProxy", "Proxy", "maybe_evaluate"]


class PromiseProxy(Proxy):
    """A proxy that resolves its target once and caches it."""

    __slots__ = ("_found",)

    def _get_current_object(self) -> Any:
        try:
            return object.__getattribute__(self, "_found")
        except AttributeError:
            found = super()._get_current_object()
            object.__setattr__(self, "_found", found)
            return found

    def __evaluate__(self) -> Any:
        return self._get_current_object()


def maybe_evaluate(value: Any) -> Any:
    """Return the target of a `PromiseProxy`, or any other value unchanged."""
    return value.__evaluate__() if type(value) is PromiseProxy else value
