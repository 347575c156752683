"""Reads signatures and annotations of user code, where an annotation may name something only type checkers import.

A task's function may have decorators. The wrapper that a decorator returns has the decorated function in
``__wrapped__``. With ``bind=True``, the outermost wrapper becomes a method of the task, and gets the task as its first
argument. Usually it passes that on. But a wrapper such as ``def wrapper(task, *args)`` may keep the task and call
``function(*args)``. `inspect.signature` leaves out the function's first parameter in both cases, which is wrong in the
second. `signature_of` corrects that.
"""

from __future__ import annotations

import inspect
import sys
import typing
from collections.abc import Callable
from types import FunctionType, GenericAlias, MethodType, SimpleNamespace, UnionType
from typing import Any

CONVERT_HINTS = "_celeriac_convert_hints"
"""The attribute of a wrapper with a function that derives its types from those of the function that it wraps."""
_BOUND_NAMES = ("self", "task", "cls", "")
"""The usual names of a parameter that gets the task, after their last underscore. The empty one matches ``_``."""

if sys.version_info >= (3, 14):
    import annotationlib

    def _signature(function: Callable[..., Any]) -> inspect.Signature:
        return inspect.signature(
            function, follow_wrapped=_is_variadic(function), annotation_format=annotationlib.Format.STRING
        )

    def _annotations(annotated: Any) -> dict[str, Any]:
        try:
            return annotationlib.get_annotations(annotated, format=annotationlib.Format.FORWARDREF)
        except Exception:  # noqa: BLE001 - one annotation raised; as strings, the others can still be resolved
            return annotationlib.get_annotations(annotated, format=annotationlib.Format.STRING)

else:

    def _signature(function: Callable[..., Any]) -> inspect.Signature:
        return inspect.signature(function, follow_wrapped=_is_variadic(function))

    def _annotations(annotated: Any) -> dict[str, Any]:
        return inspect.get_annotations(annotated)


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature without evaluating annotations. Raises like `inspect.signature`."""
    return unbound_signature(function) if wrapper_keeps_self(function) else _signature(function)


def unbound_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature of a bound method's function, with its first parameter."""
    return _signature(_method_in(function).__func__)


def wrapper_keeps_self(function: Callable[..., Any]) -> bool:
    """Return whether a wrapper certainly keeps the bound task, and does not pass it on to its function.

    That is so if `wrapper_may_keep_self`, and the function has no first positional parameter, or annotates it as
    something other than a task.
    """
    if not wrapper_may_keep_self(function):
        return False
    first = next(iter(unbound_signature(function).parameters.values()), None)
    if first is None or first.kind not in (first.POSITIONAL_ONLY, first.POSITIONAL_OR_KEYWORD):
        return True
    annotation = resolved_hints(function).get(first.name, Any)
    return annotation not in (Any, object) and not hasattr(annotation, "apply_async")


def wrapper_may_keep_self(function: Callable[..., Any]) -> bool:
    """Return whether a bound method is a wrapper, such as ``(task, *args)``, of a function that may not take the task.

    The function does take it if its first parameter has the same name as the wrapper's, or a usual one such as
    ``self``.
    """
    if not hasattr(function, "__wrapped__"):
        return False
    method = _method_in(function)
    if type(method) is not MethodType or not passes_arguments_on(method):
        return False
    wrappers: list[Any] = []
    # `unwrap` calls `stop` with each wrapper, and goes on because `append` returns None. That collects them all.
    declared = _positional_names(inspect.unwrap(method, stop=wrappers.append))
    # `declared` has the function's parameters, and `taken` the names under which the wrappers take the task. A wrapper
    # with only ``*args`` adds no name.
    taken = [name for wrapper in wrappers for name in _positional_names(wrapper)[:1]]
    return bool(taken) and not any(name in taken or name.rpartition("_")[2] in _BOUND_NAMES for name in declared[:1])


def _method_in(function: Callable[..., Any]) -> Any:
    """Return the bound method that a function is or wraps, or else the innermost function."""
    return inspect.unwrap(function, stop=inspect.ismethod)


def passes_arguments_on(function: Callable[..., Any]) -> bool:
    """Return whether a function is a decorator's wrapper that does not list its own parameters."""
    if is_function_proxy(function):
        return not hasattr(function, "_self_adapter")  # with which wrapt declares another signature
    return _is_variadic(function) and hasattr(function, "__wrapped__") and not hasattr(function, "__signature__")


def wrapper_parameters(function: Callable[..., Any]) -> list[str]:
    """Return the positional parameters of a function's wrappers that it lacks, as `tenant` in ``(tenant, *args)``.

    The first parameter of a method is left out.
    """
    first = int(hasattr(function, "__func__"))
    wrappers: list[Any] = []
    inner = inspect.unwrap(function, stop=wrappers.append)
    declared = _positional_names(inner)
    return [name for wrapper in wrappers for name in _positional_names(wrapper)[first:] if name not in declared]


def _positional_names(function: Any) -> tuple[str, ...]:
    code = getattr(function, "__code__", None)
    return () if code is None else code.co_varnames[: code.co_argcount]


def is_function_proxy(function: Callable[..., Any]) -> bool:
    """Return whether an object passes for the function or method that it wraps, as a decorator made with wrapt does."""
    return type(function) is not function.__class__ and function.__class__ in (FunctionType, MethodType)


def is_plain_data(value: object) -> bool:
    """Return False for a method, a property and a lazy proxy, which even `isinstance` would evaluate."""
    cls = type(value)
    is_proxy = any("__class__" in vars(base) for base in cls.__mro__[:-1])
    return not is_proxy and not hasattr(cls, "__get__")


def _is_variadic(function: Callable[..., Any]) -> bool:
    code = getattr(function, "__code__", None)
    return code is None or bool(code.co_flags & (inspect.CO_VARARGS | inspect.CO_VARKEYWORDS))


def annotated_names(cls: type) -> set[str]:
    """Return the names that a class or its bases annotate, also where the annotation cannot be resolved."""
    return {name for base in cls.__mro__ for name in _annotations(base)}


def resolved_hints(annotated: Any) -> dict[str, Any]:
    """Resolve each annotation of a function, or of a class and its bases, on its own.

    Returns:
        Types by parameter or attribute name. An annotation that cannot be resolved is left out.
    """
    hints: dict[str, Any] = {}
    for one in reversed(annotated.__mro__) if isinstance(annotated, type) else (inspect.unwrap(annotated),):
        if isinstance(one, type):
            scope = {**vars(one), **getattr(sys.modules.get(one.__module__), "__dict__", {})}
        else:
            scope = getattr(one, "__globals__", {})
        type_params = {param.__name__: param for param in getattr(one, "__type_params__", ())}

        # Decorators copy annotations, and may change them.
        for name, annotation in _annotations(one if isinstance(one, type) else annotated).items():
            try:
                hints[name] = _resolved(annotation, scope, type_params)
            except Exception:  # noqa: BLE001 - annotations are user code
                hints.pop(name, None)

    convert = getattr(annotated, "__dict__", {}).get(CONVERT_HINTS)
    return hints if convert is None else convert(hints)


def _resolved(annotation: Any, scope: dict[str, Any], type_params: dict[str, Any]) -> Any:
    namespace = SimpleNamespace(__annotations__={"hint": annotation})
    hint = typing.get_type_hints(namespace, scope, type_params, include_extras=True)["hint"]
    if sys.version_info < (3, 11):  # it leaves the string in list["Order"] as it is
        namespace.__annotations__["hint"] = _with_forward_refs(hint)
        hint = typing.get_type_hints(namespace, scope, type_params, include_extras=True)["hint"]
    return hint


def _with_forward_refs(hint: Any) -> Any:
    """Return the type with a `ForwardRef` for each string in its built-in generics."""
    if isinstance(hint, str):
        return typing.ForwardRef(hint)
    origin: Any = typing.get_origin(hint)
    if origin in (typing.Union, UnionType):
        origin = typing.Union
    elif type(hint) is not GenericAlias:
        return hint
    arguments = tuple(map(_with_forward_refs, typing.get_args(hint)))
    return hint if arguments == typing.get_args(hint) else origin[arguments]
