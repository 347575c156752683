"""Proxies for objects that are resolved on use."""

from typing import Any

from celeriac._state import Proxy

__all__ = ["PromiseProxy", "Proxy", "maybe_evaluate"]


class _Forwarded(str):  # noqa: SLOT000 - it has the attribute `name`
    """A class's ``__doc__`` or ``__module__`` that an instance reads from its target."""

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = name

    def __get__(self, proxy: Any, owner: type | None = None) -> Any:
        return str(self) if proxy is None else getattr(proxy._get_current_object(), self.name)  # noqa: SLF001


class PromiseProxy(Proxy):  # noqa: D101 - assigned below
    __doc__ = _Forwarded("A proxy that resolves its target once and caches it.")
    __module__ = _Forwarded(__name__)
    __slots__ = ("_found",)

    def __getattribute__(self, name: str) -> Any:
        # This class has no public attributes, and the failed lookup that precedes `__getattr__` is slow.
        if name[:1] != "_" and type(self) is PromiseProxy:
            return getattr(PromiseProxy._get_current_object(self), name)
        return object.__getattribute__(self, name)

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
