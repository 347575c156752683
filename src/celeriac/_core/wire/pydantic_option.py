"""Celery's task option ``pydantic=True``.

Without the option, the codecs of `celeriac._core.wire.arguments` load a task's models. With it, a wrapper around the
task's function has pydantic validate them, with the further options ``pydantic_strict`` and ``pydantic_context``.
"""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from functools import partial, wraps
from typing import Any

from celeriac._core.model.calls.hidden import SECRETS
from celeriac._core.model.calls.introspection import resolved_hints, signature_of
from celeriac._core.model.ports import Serializer
from celeriac._core.model.runs.context import Run
from celeriac._core.wire.codec.annotations import models_in
from celeriac._core.wire.codec.codec import codec_of
from celeriac._core.wire.codec.libraries import Converter, import_pydantic
from celeriac._core.wire.saferepr import saferepr
from celeriac._core.wire.serialization.models import add_marks, by_name_option, validate_marked, without_input
from celeriac._core.wire.serialization.serializers import is_pickle

_INPUT_CHARS_MAX = 100_000
_INPUT_DEPTH_MAX = 16
"""How much of an invalid input is searched for secret names. Pydantic's text shows both of its ends."""


def _quotes_secret(error: Any) -> bool:
    """Return whether pydantic's ValidationError is about a field with a secret name, or has one in its input."""
    for problem in error.errors():
        text = saferepr(problem["input"], _INPUT_CHARS_MAX, _INPUT_DEPTH_MAX)
        if any(map(SECRETS.has_name, problem["loc"])) or SECRETS.in_reprs(text, "{}") != (text, "{}"):
            return True
    return False


def with_pydantic_validation(
    function: Callable[..., Any],
    options: Mapping[str, Any],
    extra_context: Mapping[str, object],
    hides: Callable[[], bool],
    run_to_mark: Callable[[], Run | None],
) -> Callable[..., Any]:
    """Wrap a task function to implement Celery's ``pydantic=True`` option.

    The wrapper validates the arguments into models on every call, including direct calls, and dumps a returned model
    that matches the return annotation. `options` are the task's options; validators get `extra_context` too.
    If `hides` returns true, validation errors do not quote their input, which may be a whole model with its secrets.
    Nor does one that would quote a field with a built-in secret name.
    `run_to_mark` returns the current run if its stored result should have marks for unset fields, and otherwise None.
    """
    pydantic = import_pydantic()
    dump_options = {"mode": "json", **(options.get("pydantic_dump_kwargs") or {})}
    signature = signature_of(function)
    hints = resolved_hints(function)
    wanted = hints.pop("return", None)
    validators = pydantic_validators(hints, options, extra_context)
    result = _only_model(wanted, pydantic.BaseModel)

    for each in validators.keys() & signature.parameters.keys():
        validators[each] = _for_parameter(signature.parameters[each], validators[each])

    def validate(args: Sequence[Any], kwargs: Mapping[str, Any]) -> inspect.BoundArguments:
        bound = signature.bind(*args, **kwargs)
        for each, make in validators.items():
            if each in bound.arguments:
                try:
                    bound.arguments[each] = make(bound.arguments[each])
                except pydantic.ValidationError as exc:
                    if hides() or _quotes_secret(exc):
                        raise without_input(exc) from None
                    raise
        return bound

    def dumped(value: Any) -> Any:
        if result is None or not isinstance(value, result):
            return value
        data = value.model_dump(**dump_options)
        if (run := run_to_mark()) is not None:
            run.dump_result = partial(_marked_dump, value, data)
        return data

    if inspect.iscoroutinefunction(function):

        @wraps(function)
        async def call_later(*args: Any, **kwargs: Any) -> Any:
            bound = validate(args, kwargs)
            return dumped(await function(*bound.args, **bound.kwargs))

        return call_later

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        bound = validate(args, kwargs)
        return dumped(function(*bound.args, **bound.kwargs))

    return call


def _marked_dump(model: Any, data: Any, result: Any, serializer: Serializer) -> Any:
    """Return `result` with the marks of `model`, if it is still `data`, the dump of that model.

    A task's own ``__call__`` may have returned something else, which is left unchanged.
    """
    return add_marks(model, deepcopy(data)) if result is data and not is_pickle(serializer) else result


def pydantic_validators(
    hints: Mapping[str, Any], options: Mapping[str, Any], extra_context: Mapping[str, object]
) -> dict[str, Converter]:
    """Return the converters of a task with ``pydantic=True``, by parameter name. See `with_pydantic_validation`."""
    context = {**(options.get("pydantic_context") or {}), **extra_context}
    pydantic = import_pydantic()
    is_strict = options.get("pydantic_strict", False)

    validators: dict[str, Converter] = {}
    for name, annotation in hints.items():
        if (cls := _only_model(annotation, pydantic.BaseModel)) is not None:
            make = partial(cls.model_validate, strict=is_strict, context=context, **by_name_option(cls))
            validators[name] = partial(validate_marked, make if annotation is cls else _or_none(make))
        elif names_base_model(annotation):
            make = partial(
                _type_adapter(annotation).validate_python, strict=is_strict, context=context, **by_name_option()
            )
            validators[name] = partial(validate_marked, make)
        elif (codec := codec_of(annotation)) is not None and codec.is_enforced:
            validators[name] = codec.load
    return validators


def names_base_model(annotation: Any) -> bool:
    """Return whether an annotation names a subclass of pydantic's `BaseModel`, which this option validates."""
    return any(issubclass(model, import_pydantic().BaseModel) for model in models_in(annotation))


def _type_adapter(annotation: Any) -> Any:
    pydantic = import_pydantic()
    try:
        return pydantic.TypeAdapter(annotation, config={"arbitrary_types_allowed": True})
    except pydantic.PydanticUserError:  # a model in `Annotated` has its own configuration
        return pydantic.TypeAdapter(annotation)


def _for_parameter(parameter: inspect.Parameter, make: Converter) -> Converter:
    """Return the converter of a parameter's bound value, given that of its annotation."""
    if parameter.kind is parameter.VAR_POSITIONAL:
        return lambda values: tuple(map(make, values))
    if parameter.kind is parameter.VAR_KEYWORD:
        return lambda values: {name: make(value) for name, value in values.items()}
    return _or_none(make) if parameter.default is None else make


def _or_none(make: Converter) -> Converter:
    return lambda value: None if value is None else make(value)


def _only_model(annotation: Any, base: type) -> Any:
    """Return the model class of a ``Model`` or ``Model | None`` annotation, otherwise None."""
    inner = [one for one in typing.get_args(annotation) if one is not type(None)]
    if len(inner) == 1 and type(None) in typing.get_args(annotation):
        annotation = inner[0]

    # On Python 3.10, ``list[int]`` passes for a class, and older pydantic then raises in `issubclass`.
    is_class = isinstance(annotation, type) and typing.get_origin(annotation) is None
    return annotation if is_class and issubclass(annotation, base) else None
