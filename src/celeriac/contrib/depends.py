"""FastAPI's `Depends` in tasks. It needs the extra ``depends``.

The library fast-depends resolves the dependencies, and this module translates signatures for it.
That library matches values to parameters by their names, across all functions of a run. So a dependency's ``session``
would get the task's ``session``, even if the two name different dependencies. It is therefore given each function
under a signature of its own, whose names cannot collide: ``argument_tenant`` for an argument of the task, and
``dependency_7`` for the value of one `Depends`.

fast-depends also asks only the outermost callable whether to await or enter it, while FastAPI looks behind partials and
decorators. So each dependency is called through a *dependency caller*: a function of this module that has the
dependency's kind.
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
import sys
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, contextmanager
from enum import Enum, auto
from functools import cache, partial, wraps
from inspect import Parameter
from types import WrapperDescriptorType
from typing import Any, TypeVar, cast

import anyio
import fast_depends

from celeriac._core.model.calls.introspection import CONVERT_HINTS, resolved_hints, signature_of

__all__ = ["inject", "override"]

_Function = TypeVar("_Function", bound=Callable[..., Any])
# FastAPI need not be installed, so its classes are known by their names.
_MARKERS = frozenset({"fastapi.params.Depends", "fast_depends.dependencies.model.Dependant"})
_PARTS_OF_A_REQUEST = frozenset(
    {
        "fastapi.params.Body",
        "fastapi.params.Param",  # the base of Header, Cookie, Query and Path
        "fastapi.security.oauth2.SecurityScopes",
        "starlette.background.BackgroundTasks",
        "starlette.datastructures.UploadFile",
        "starlette.requests.HTTPConnection",  # the base of Request and WebSocket
        "starlette.responses.Response",
    }
)
_overrides: dict[Callable[..., Any], Callable[..., Any]] = {}
_VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)

# Before Python 3.12, only asyncio knows the mark by which a plain function declares that it returns a coroutine.
if sys.version_info >= (3, 12):
    _is_coroutine_function = inspect.iscoroutinefunction
else:
    _is_coroutine_function = asyncio.iscoroutinefunction


def inject(function: _Function) -> _Function:
    """Give each run of a task or step its dependencies. Write it below ``@app.task``, or on the function of a step.

    A dependency is declared with FastAPI's `Depends` or that of fast-depends, as a default or in `Annotated`. Callers
    do not pass those parameters. Any other parameter of a dependency gets the function's argument of the same name,
    or else its own default.

    Raises:
        TypeError: A dependency needs a request, has a parameter that nothing supplies, is asynchronous while the
            function is not, or has an option of `Depends` that only a web server can honor.
    """
    if not inspect.isfunction(function):
        raise TypeError(f"@inject takes a function, not {function!r}; write it below @app.task")

    declared = _signature(function)
    supplied = {name for name, parameter in declared.parameters.items() if _marker(parameter)}
    written = signature_of(function)
    signature = written.replace(parameters=[each for each in written.parameters.values() if each.name not in supplied])
    _resolver(function)  # for its errors

    def arguments(args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return {_argument_key(name): value for name, value in bound.arguments.items()}

    def run(*args: Any, **kwargs: Any) -> Any:
        return _resolver(function)(**arguments(args, kwargs))

    async def arun(*args: Any, **kwargs: Any) -> Any:
        return await _resolver(function)(**arguments(args, kwargs))

    def without_dependencies(hints: dict[str, Any]) -> dict[str, Any]:
        return {name: hint for name, hint in hints.items() if name not in supplied}

    wrapper = wraps(function)(arun if inspect.iscoroutinefunction(function) else run)
    vars(wrapper).update({"__signature__": signature, CONVERT_HINTS: without_dependencies})
    return cast("_Function", wrapper)


@contextmanager
def override(dependency: Callable[..., Any], replacement: Callable[..., Any]) -> Iterator[None]:
    """Replace a dependency for all tasks and steps that run in this process, until the ``with`` block ends.

    The replacement may have dependencies of its own. FastAPI's endpoints are not affected.
    """
    before = _overrides.get(dependency, dependency)
    _overrides[dependency] = replacement
    _resolver.cache_clear()
    try:
        yield
    finally:
        _overrides[dependency] = before
        _resolver.cache_clear()


@cache
def _resolver(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that takes the arguments by their keys, and runs `function` with its dependencies open."""
    translated = _Translator(function).translate(function, use_cache=False)
    return fast_depends.inject(translated, cast=False, dependency_provider=fast_depends.Provider())


class _Kind(Enum):
    """What has to be done with the value that a callable returns."""

    PLAIN = auto()
    COROUTINE = auto()
    GENERATOR = auto()
    ASYNC_GENERATOR = auto()


class _Translated(partial[Any]):
    """A function that takes its values by keys. As a `partial`, it still shows whether it is a generator or a coroutine.

    It is made from the task's function, or from a dependency caller and its dependency.

    Attributes:
        declared: The signature of the task's function, or of the dependency.
        names: The names of its parameters, by their keys.
    """

    __signature__: inspect.Signature
    declared: inspect.Signature
    names: dict[str, str]

    def __call__(self, /, *_: Any, **values: Any) -> Any:
        bound = self.declared.bind_partial()
        bound.arguments.update({self.names[key]: value for key, value in values.items()})
        bound.apply_defaults()
        return self.func(*self.args, *bound.args, **bound.kwargs)


class _Translator:
    """Translates a task's function and all its dependencies, and refuses those that a task cannot have."""

    def __init__(self, task_function: Callable[..., Any]) -> None:
        self._task_function = task_function
        self._is_asynchronous = _own_kind(task_function) in (_Kind.COROUTINE, _Kind.ASYNC_GENERATOR)
        parameters = _signature(task_function).parameters
        self._argument_names: Collection[str] = {name for name, each in parameters.items() if not _marker(each)}
        self._numbers = itertools.count()
        # fast-depends shares a value within a run by the identity of its function, so each is translated once.
        self._translations: dict[tuple[Callable[..., Any], bool], _Translated] = {}

    def translate(self, function: Callable[..., Any], *, use_cache: bool) -> _Translated:
        if known := self._translations.get((function, use_cache)):
            return known

        if function is self._task_function:
            translated = _Translated(function)
            translated.declared = _signature(function)
        else:
            translated = _Translated(self._dependency_caller(function), function)
            translated.declared = _dependency_signature(function)

        translated.names = {}
        keyed_parameters = []
        for parameter in translated.declared.parameters.values():
            if keyed := self._keyed(function, parameter):
                translated.names[keyed.name] = parameter.name
                keyed_parameters.append(keyed)
        translated.__signature__ = inspect.Signature(keyed_parameters)

        self._translations[function, use_cache] = translated
        return translated

    def _dependency_caller(self, dependency: Callable[..., Any]) -> Callable[..., Any]:
        """Return the dependency caller for the outermost layer that is not plain, since a plain one only passes on."""
        kinds = [kind for kind in map(_own_kind, _layers(dependency)) if kind is not _Kind.PLAIN]
        if not kinds:
            return _call
        if kinds[0] is _Kind.GENERATOR:
            return self._generator_caller(dependency)

        wraps_generator = _Kind.GENERATOR in kinds or _Kind.ASYNC_GENERATOR in kinds
        if kinds[0] is _Kind.COROUTINE and wraps_generator:
            advice = "Use a decorator whose wrapper is a plain function or a generator"
            raise self._refusal(dependency, "is a generator inside a coroutine, which would not enter it", advice)
        if not self._is_asynchronous:
            raise self._refusal(dependency, "is asynchronous", "Write the task as `async def`")
        return _await if kinds[0] is _Kind.COROUTINE else _aenter

    def _generator_caller(self, dependency: Callable[..., Any]) -> Callable[..., Any]:
        if self._is_asynchronous:
            return _enter_on_thread

        # A plain wrapper returns the task's coroutine before that has begun, and the run's dependencies end with it.
        if _Kind.COROUTINE in map(_own_kind, _layers(self._task_function)):
            advice = "Write @inject directly above `async def`, below the other decorators"
            raise self._refusal(dependency, "would be closed before the decorated coroutine runs", advice)
        return _enter

    def _keyed(self, function: Callable[..., Any], parameter: Parameter) -> Parameter | None:
        """Return a parameter as fast-depends gets it, or None if it keeps its default."""
        if marker := _marker(parameter):
            # `Depends()` without a function stands for the annotated class.
            dependency: Callable[..., Any] = marker.dependency or _annotated_type(parameter)
            self._check_options(dependency, marker)
            translated = self.translate(_overrides.get(dependency, dependency), use_cache=marker.use_cache)
            depends = fast_depends.Depends(translated, use_cache=marker.use_cache, cast=False)
            return Parameter(f"dependency_{next(self._numbers)}", Parameter.KEYWORD_ONLY, default=depends)

        argument = Parameter(_argument_key(parameter.name), Parameter.KEYWORD_ONLY)
        if function is self._task_function:
            return argument

        if _needs_request(parameter):
            advice = "Pass what it reads from the request as an argument, and use a dependency that takes that argument"
            raise self._refusal(function, f"needs a request for its parameter {parameter.name}", advice)
        if parameter.name in self._argument_names:
            return argument
        if parameter.default is Parameter.empty:
            advice = f"Give the task a parameter named {parameter.name}, or give the dependency a default"
            raise self._refusal(function, f"has a parameter {parameter.name} that only a request supplies", advice)
        return None

    def _check_options(self, dependency: Callable[..., Any], marker: Any) -> None:
        """Refuse the options of `Depends` that span several runs. Older FastAPI and fast-depends lack both."""
        if getattr(marker, "scope", None) == "lifespan":
            advice = "Open the value in a preload, with the task option `preload=`"
            raise self._refusal(dependency, 'has scope="lifespan", but each run opens its own dependencies', advice)
        if getattr(marker, "max_concurrency", None) is not None:
            advice = "Give the task the option `max_concurrency=`, or a `Limit` that it shares with other tasks"
            raise self._refusal(dependency, "has max_concurrency, which only FastAPI enforces", advice)

    def _refusal(self, dependency: Callable[..., Any], problem: str, advice: str) -> TypeError:
        named = next(layer for layer in _layers(dependency) if not isinstance(layer, partial))
        name = getattr(named, "__qualname__", type(named).__qualname__)
        return TypeError(f"{self._task_function.__qualname__}: the dependency {name} {problem}. {advice}")


def _call(dependency: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    return dependency(*args, **kwargs)


async def _await(dependency: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    return await dependency(*args, **kwargs)


def _enter(dependency: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Iterator[Any]:
    """Yield the value of a generator dependency.

    Unlike a ``with`` block, this raises the run's error again even if the dependency has caught it. The run has no
    result to return instead, and the dependencies that were opened earlier must not commit.
    """
    manager = _as_manager(dependency(*args, **kwargs))
    value = manager.__enter__()
    try:
        yield value
    except BaseException as exc:
        manager.__exit__(type(exc), exc, exc.__traceback__)
        raise
    manager.__exit__(None, None, None)


async def _aenter(dependency: Callable[..., Any], /, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
    """Like `_enter`, for an asynchronous generator."""
    manager = _as_async_manager(dependency(*args, **kwargs))
    value = await manager.__aenter__()
    try:
        yield value
    except BaseException as exc:
        await manager.__aexit__(type(exc), exc, exc.__traceback__)
        raise
    await manager.__aexit__(None, None, None)


async def _enter_on_thread(dependency: Callable[..., Any], /, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
    """Like `_enter`, for a plain generator on which a coroutine depends.

    fast-depends would use threads too. But it drops the traceback of the run's error, and leaves the generator open
    after a durable wait or a cancellation.
    """
    manager = contextmanager(_enter)(dependency, *args, **kwargs)
    # The exit does not queue for a shared thread: all those may be waiting for the connection that it gives back.
    exit_on_thread = partial(anyio.to_thread.run_sync, manager.__exit__, limiter=anyio.CapacityLimiter(1))

    value = await anyio.to_thread.run_sync(manager.__enter__)
    try:
        yield value
    except Exception as exc:
        await exit_on_thread(type(exc), exc, exc.__traceback__)
        raise
    except BaseException as exc:
        # A coroutine that is being cancelled or closed cannot count on another `await`.
        manager.__exit__(type(exc), exc, exc.__traceback__)
        raise
    await exit_on_thread(None, None, None)


def _as_manager(returned: Any) -> AbstractContextManager[Any]:
    """Return the context manager for a generator. Under ``@contextmanager``, a dependency returns one itself."""
    if isinstance(returned, AbstractContextManager):
        return returned
    return contextmanager(lambda: returned)()


def _as_async_manager(returned: Any) -> AbstractAsyncContextManager[Any]:
    if isinstance(returned, AbstractAsyncContextManager):
        return returned
    return asynccontextmanager(lambda: returned)()


def _argument_key(name: str) -> str:
    return f"argument_{name}"


def _layers(dependency: Any) -> Iterator[Any]:
    """Yield a callable, and then those that it declares to call: through a `partial`, `__call__` or `__wrapped__`."""
    yield dependency
    if isinstance(dependency, type):  # its `__call__` is that of its instances
        return
    if isinstance(dependency, partial):
        yield from _layers(dependency.func)
        return

    has_call_method = not isinstance(type(dependency).__call__, WrapperDescriptorType)
    if has_call_method:
        yield from _layers(dependency.__call__)
    if hasattr(dependency, "__wrapped__"):
        yield from _layers(dependency.__wrapped__)


def _own_kind(function: Callable[..., Any]) -> _Kind:
    if inspect.isgeneratorfunction(function):
        return _Kind.GENERATOR
    if inspect.isasyncgenfunction(function):
        return _Kind.ASYNC_GENERATOR
    return _Kind.COROUTINE if _is_coroutine_function(function) else _Kind.PLAIN


def _signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature, with the annotations that are text or a ``type`` statement resolved."""
    # A decorator may change annotations, so those of an outer layer win.
    hints: dict[str, Any] = {}
    for layer in _layers(function):
        annotated = layer.__init__ if isinstance(layer, type) else layer  # type: ignore[misc]
        if inspect.isroutine(inspect.unwrap(annotated)):
            hints = resolved_hints(annotated) | hints

    signature = signature_of(function)
    parameters = []
    for name, parameter in signature.parameters.items():
        hint = hints.get(name, parameter.annotation)
        parameters.append(parameter.replace(annotation=getattr(hint, "__value__", hint)))
    return signature.replace(parameters=parameters)


def _dependency_signature(dependency: Callable[..., Any]) -> inspect.Signature:
    """Return the signature by which FastAPI would call a dependency, which its decorators may rely on.

    The values are passed by keyword. Their defaults, such as a `Depends`, are those of the decorated function, even if
    the decorator's wrapper lists the parameters again.
    """
    inner = inspect.unwrap(dependency, stop=lambda wrapper: hasattr(wrapper, "__signature__"))
    decorated = signature_of(inner).parameters if inspect.isfunction(inner) else {}

    parameters = []
    for name, parameter in _signature(dependency).parameters.items():
        if parameter.kind is Parameter.POSITIONAL_ONLY:
            parameters.append(parameter)
        elif parameter.kind not in _VARIADIC:
            has_inner_default = name in decorated and decorated[name].default is not Parameter.empty
            default = decorated[name].default if has_inner_default else parameter.default
            parameters.append(parameter.replace(kind=Parameter.KEYWORD_ONLY, default=default))
    return inspect.Signature(parameters)


def _annotated_type(parameter: Parameter) -> Any:
    """Return ``Session`` for both ``Session`` and ``Annotated[Session, ...]``."""
    is_annotated = hasattr(parameter.annotation, "__metadata__")
    return parameter.annotation.__origin__ if is_annotated else parameter.annotation


def _declarations(parameter: Parameter) -> tuple[Any, ...]:
    """Return the objects that can say where a parameter's value comes from. The last in `Annotated` comes first."""
    return (parameter.default, *reversed(getattr(parameter.annotation, "__metadata__", ())))


def _marker(parameter: Parameter) -> Any:
    """Return the `Depends` of a parameter, or None."""
    for declaration in _declarations(parameter):
        if _MARKERS & _class_names(type(declaration)):
            return declaration
    return None


def _needs_request(parameter: Parameter) -> bool:
    """Return whether a parameter has a type such as `Request`, or a declaration such as `Header()`."""
    classes = [_annotated_type(parameter), *map(type, _declarations(parameter))]
    return any(_PARTS_OF_A_REQUEST & _class_names(cls) for cls in classes)


def _class_names(cls: object) -> set[str]:
    return {f"{base.__module__}.{base.__name__}" for base in getattr(cls, "__mro__", ())}
