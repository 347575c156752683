"""Conversion of task arguments and results that are annotated as models.

The caller validates the models and sends plain data; the worker rebuilds them. A call is rejected if its arguments
would not arrive equal. With pickle nothing is checked or converted. A task whose annotations name no model has no
overhead, either when it is called or when it runs.
"""

from __future__ import annotations

import inspect
import re
import typing
from collections.abc import Callable, Mapping, Sequence
from functools import partial, wraps
from typing import Any

from celeriac.model.context import get_current_run
from celeriac.model.errors import EncodeError
from celeriac.model.hidden import HiddenArguments
from celeriac.model.introspection import resolved_hints, signature_of
from celeriac.model.ports import Serializer
from celeriac.wire.converters import Converter, import_pydantic, make_converter, models_in
from celeriac.wire.serialization.models import by_name_option, difference, holds_model, plain_value, without_input
from celeriac.wire.serialization.serializers import JSON, PickleSerializer, is_built_in, is_pickle, serializer_named

_PLAIN = frozenset(
    {"Any", "None", "bool", "bytes", "dict", "float", "frozenset", "int", "list", "object", "set", "str", "tuple"}
)
_PLAIN_TYPES = frozenset({None, Any, bool, bytes, dict, float, int, list, object, set, str, tuple, type(None)})
_ADVICE = "annotate the exact class and make its fields serializable, pass plain data, or use the pickle serializer"


def may_name_models(function: Callable[..., Any]) -> bool:
    """Return False if a cheap check shows that none of the function's annotations can be a model."""
    try:
        declared = getattr(function, "__annotations__", None) or {}
        return not all(_is_plain(annotation) for annotation in declared.values())
    except Exception:  # noqa: BLE001 - from Python 3.14 on this evaluates the annotations, which are user code
        return True


def _is_plain(annotation: Any) -> bool:
    return (
        _PLAIN.issuperset(re.findall(r"\w+", annotation)) if isinstance(annotation, str) else annotation in _PLAIN_TYPES
    )


class TaskModels:
    """The converters for the parameters and the return value of one task function.

    Args:
        function: The task's body.
        name: The task's name, for error messages.
        skip_first: Whether the first parameter is the task itself.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        name: str,
        skip_first: bool = False,
        hidden: Callable[[], HiddenArguments | None] = lambda: None,
    ) -> None:
        self._hidden = hidden
        self._name = name
        hints = resolved_hints(function)
        self.result = make_converter(hints.pop("return", None))
        # Where the annotation is ambiguous the data stays plain, so a call with an instance is refused.
        found = {
            each: make_converter(annotation) or _unchanged
            for each, annotation in hints.items()
            if models_in(annotation)
        }
        parameters = list(signature_of(function).parameters.values())[int(skip_first) :] if found else []
        self._by_name: dict[str, Converter | None] = {}
        self._by_position: list[tuple[str, Converter | None]] = []
        self._var_positional: tuple[str, Converter | None] = ("", None)
        self._var_keyword: Converter | None = None
        for one in parameters:
            converter = found.get(one.name)
            if converter is not None and one.default is None:
                converter = _or_none(converter)
            if one.kind is one.VAR_POSITIONAL:
                self._var_positional = (one.name, converter)
            elif one.kind is one.VAR_KEYWORD:
                self._var_keyword = converter
            else:
                if one.kind is not one.KEYWORD_ONLY:
                    self._by_position.append((one.name, converter))
                if one.kind is not one.POSITIONAL_ONLY:
                    self._by_name[one.name] = converter
        self.has_parameters = bool(found)

    def plain(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], serializer: str
    ) -> tuple[Sequence[Any], Mapping[str, Any]]:
        """Return the arguments as they are sent with this serializer.

        Raises:
            TypeError: An argument does not fit its annotation. The message names the field.
            EncodeError: An argument has no plain form, or would not arrive equal.
        """
        used = serializer_named(serializer)
        if is_pickle(used):
            return args, kwargs

        def convert(name: str, make: Converter, value: Any) -> Any:
            try:
                plain = plain_value(value)
            except (TypeError, ValueError, RecursionError) as exc:
                raise EncodeError(f"{self._name}: argument {name}: {exc}; {_ADVICE}") from exc
            self._require_equal(name, value, self._make(name, make, self._transmitted(name, plain, used)))
            return plain

        return self._converted(args, kwargs, convert)

    def check(self, args: Sequence[Any], kwargs: Mapping[str, Any], serializer: str) -> None:
        """Check only the arguments that contain model instances; the worker checks plain data.

        Raises:
            EncodeError: An argument would not arrive equal.
        """
        used = serializer_named(serializer)

        def verify(name: str, make: Converter, value: Any) -> None:
            if holds_model(value):
                try:
                    received = make(self._transmitted(name, value, used))
                except ValueError as exc:
                    raise EncodeError(f"{self._name}: argument {name}: {self._shown(name, exc)}") from None
                self._require_equal(name, value, received)

        if not is_pickle(used):
            self._converted(args, kwargs, verify)

    def may_be_shifted(self, args: Sequence[Any], missing: Sequence[str], serializer: Serializer) -> bool:
        """Return whether a call leaves out a parameter for a model, or has a model in the position of another."""
        is_left_out = any(self._by_name.get(name) for name in missing)
        others = [value for value, (_, make) in zip(args, self._by_position, strict=False) if make is None]
        return self.has_parameters and not is_pickle(serializer) and (is_left_out or holds_model(others))

    def check_result(self, value: Any, serializer: Serializer) -> None:
        """Raise EncodeError if the return annotation would turn a returned model into a different one."""
        if self.result is None or is_pickle(serializer) or not holds_model(value):
            return
        try:
            received = self.result(self._transmitted("result", value, serializer))
        except ValueError:  # it does not fit the annotation, so readers get the plain data
            return
        self._require_equal("result", value, received)

    def _transmitted(self, name: str, value: Any, serializer: Serializer) -> Any:
        """Encode and decode a value. JSON stands in for a custom serializer, which may accept only whole messages."""
        codec = serializer if is_built_in(serializer) else JSON
        try:
            return codec.loads(codec.dumps(value))
        except EncodeError as exc:
            raise EncodeError(f"{self._name}: {name}: {exc}") from exc

    def _shown(self, name: str, problem: object) -> object:
        """Return a problem, unless its text, which may quote a value, is about something hidden."""
        hidden = self._hidden()
        if hidden is None or not (hidden.has_name(name) or any(map(hidden.has_name, re.findall(r"\w+", f"{problem}")))):
            return problem
        return f"{name} does not fit its annotation or would not arrive equal; the details are hidden"

    def _require_equal(self, name: str, sent: Any, received: Any) -> None:
        changed = difference(sent, received, name)
        if changed is not None:
            raise EncodeError(f"{self._name}: {self._shown(name, changed)}; {_ADVICE}")

    def load_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[Sequence[Any], Mapping[str, Any]]:
        """Return the arguments of the current run with plain data converted to the annotated models.

        Raises:
            TypeError: An argument does not fit its annotation. The message names the field.
        """
        run = get_current_run()
        fields = None if run is None else run.context.fields
        if not self.has_parameters or (fields is not None and fields.content_type == PickleSerializer.content_type):
            return args, kwargs
        return self._converted(args, kwargs, self._make)

    def _make(self, name: str, make: Converter, value: Any) -> Any:
        try:
            return make(value)
        except ValueError as exc:
            raise TypeError(f"{self._name}: argument {name}: {self._shown(name, exc)}") from None

    def _converted(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], convert: Callable[[str, Converter, Any], Any]
    ) -> tuple[Sequence[Any], Mapping[str, Any]]:
        positions = [*self._by_position, *[self._var_positional] * (len(args) - len(self._by_position))]
        new_args = [
            value if make is None else convert(name, make, value)
            for value, (name, make) in zip(args, positions, strict=False)
        ]
        new_kwargs = {}
        for name, value in kwargs.items():
            make = self._by_name.get(name) if name in self._by_name else self._var_keyword
            new_kwargs[name] = value if make is None else convert(name, make, value)
        return new_args, new_kwargs

    def wrap(self, body: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap the body so that it can be called with plain data, and so that its result is checked."""

        def call(*args: Any, **kwargs: Any) -> Any:
            if self.result is not None and (run := get_current_run()) is not None:
                run.check_result = self.check_result
            args_made, kwargs_made = self.load_arguments(args, kwargs)
            return body(*args_made, **kwargs_made)

        return call


def _unchanged(value: Any) -> Any:
    return value


def _or_none(make: Converter) -> Converter:
    return lambda value: None if value is None else make(value)


def with_pydantic_validation(
    function: Callable[..., Any],
    options: Mapping[str, Any],
    extra_context: Mapping[str, object],
    hides: Callable[[], bool],
) -> Callable[..., Any]:
    """Wrap a task function to implement Celery's ``pydantic=True`` option.

    The wrapper validates the arguments into models on every call, including direct calls, and dumps a returned model
    that matches the return annotation. `options` are the task's options; validators get `extra_context` too.
    If `hides` returns true, validation errors do not quote their input, which may be a whole model with its secrets.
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
                    if hides():
                        raise without_input(exc) from None
                    raise
        return bound

    def dumped(value: Any) -> Any:
        return value.model_dump(**dump_options) if result is not None and isinstance(value, result) else value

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
            validators[name] = make if annotation is cls else _or_none(make)
        elif any(issubclass(model, pydantic.BaseModel) for model in models_in(annotation)):
            validate = _type_adapter(annotation).validate_python
            validators[name] = partial(validate, strict=is_strict, context=context, **by_name_option())
        elif (convert := make_converter(annotation)) is not None:
            validators[name] = convert
    return validators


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


def _only_model(annotation: Any, base: type) -> Any:
    """Return the model class of a ``Model`` or ``Model | None`` annotation, otherwise None."""
    inner = [one for one in typing.get_args(annotation) if one is not type(None)]
    if len(inner) == 1 and type(None) in typing.get_args(annotation):
        annotation = inner[0]
    return annotation if isinstance(annotation, type) and issubclass(annotation, base) else None
