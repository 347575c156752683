"""Proxies for objects that are resolved on use.

A proxy forwards an attribute to its target through ``__getattr__``, which Python calls only if the usual lookup fails.
Every class has its own ``__doc__`` and ``__module__``, so the lookup of those two would find the values of the proxy's
class, and not those of the target. Each proxy class therefore assigns them a `Forwarded`, in place of a docstring.
That descriptor gives its text when it is read on the class, and the target's attribute when it is read on a proxy.
"""

from __future__ import annotations

import importlib
import operator
from collections.abc import Callable
from functools import partial
from typing import Any

from celeriac import _state


class _ProxyType(type):
    def __instancecheck__(cls, obj: object) -> bool:
        # Celeriac's own proxies, such as `current_app`, count too.
        return issubclass(type(obj), _state.Proxy if cls is Proxy else cls)


class Proxy(_state.Proxy, metaclass=_ProxyType):  # noqa: D101 - assigned below
    __doc__ = _state.Forwarded("A proxy for what ``local(*args, **kwargs)`` returns on each use.")
    __module__ = _state.Forwarded(__name__)
    __slots__ = ("__name__",)

    def __init__(
        self, local: Callable[..., Any], args: Any = None, kwargs: Any = None, name: str | None = None, **_: Any
    ) -> None:
        super().__init__(partial(local, *args or (), **kwargs or {}))
        if name is not None:
            object.__setattr__(self, "__name__", name)


def _forward(operation: Callable[..., Any]) -> Callable[..., Any]:
    return lambda proxy, *args: operation(proxy._get_current_object(), *args)  # noqa: SLF001


# Python looks up operators and other special methods on the class, without ``__getattr__``. So `Proxy` gets a method
# for each of them, which applies the operation to the target.
_OPERATORS = "lt le gt ge add sub mul truediv floordiv mod pow and or xor neg abs index contains setitem delitem"
for _name, _operation in {
    **{name: getattr(operator, f"__{name}__") for name in _OPERATORS.split()},
    **{function.__name__: function for function in (len, iter, int, float)},
    "enter": lambda target: target.__enter__(),
    "exit": lambda target, *exc_info: target.__exit__(*exc_info),
}.items():
    setattr(Proxy, f"__{_name}__", _forward(_operation))


class PromiseProxy(Proxy):  # noqa: D101 - assigned below
    __doc__ = _state.Forwarded("A proxy that resolves its target once and caches it.")
    __module__ = _state.Forwarded(__name__)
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

    __maybe_evaluate__ = __evaluate__

    def __evaluated__(self) -> bool:
        try:
            object.__getattribute__(self, "_found")
        except AttributeError:
            return False
        return True


def maybe_evaluate(obj: Any) -> Any:
    """Return the target of a `PromiseProxy`, or any other value unchanged."""
    return obj.__evaluate__() if isinstance(obj, PromiseProxy) else obj


class class_property:  # noqa: N801 - Celery's name
    """A property whose functions receive the class. It can be read on the class too."""

    def __init__(self, getter: Any = None, setter: Any = None) -> None:
        self._getter, self._setter = (getattr(function, "__func__", function) for function in (getter, setter))

    def __get__(self, obj: Any, owner: type | None = None) -> Any:
        return self._getter(owner or type(obj))

    def __set__(self, obj: Any, value: Any) -> None:
        self._setter(type(obj), value)

    def setter(self, setter: Any) -> class_property:
        """Return a copy with this setter."""
        return type(self)(self._getter, setter)


def try_import(module: str, default: Any = None) -> Any:
    """Return a module, or `default` if it cannot be imported."""
    try:
        return importlib.import_module(module)
    except ImportError:
        return default


def getappattr(path: str) -> Any:
    """Return an attribute of the current app, such as ``conf.timezone``."""
    return operator.attrgetter(path)(_state.get_current_app())
