"""Models in the annotations of a task: the call checks them and sends plain data, the worker makes them again.

A call whose arguments would not arrive equal is refused. Under pickle nothing is checked or converted.
A task whose annotations name no model pays nothing for this, neither at a call nor at a run.
"""

# An app and its tasks know each other's types; at run time the imports go one way.
# pyright: reportImportCycles=false

from __future__ import annotations

import inspect
import re
import typing
from collections.abc import Callable, Mapping, Sequence
from functools import wraps
from typing import TYPE_CHECKING, Any

from celeriac.converters import Converter, converter_of, import_pydantic, models_in
from celeriac.model.context import get_current_run
from celeriac.model.errors import EncodeError
from celeriac.model.introspection import resolved_hints, signature_of
from celeriac.model.ports import Serializer
from celeriac.wire.models import difference, holds_model, plain_value
from celeriac.wire.serializers import JSON, PickleSerializer, is_built_in, is_pickle, serializer_named

if TYPE_CHECKING:
    from celeriac.app import Celeriac

_PLAIN = frozenset(
    {"Any", "None", "bool", "bytes", "dict", "float", "frozenset", "int", "list", "object", "set", "str", "tuple"}
)
_PLAIN_TYPES = frozenset({None, Any, bool, bytes, dict, float, int, list, object, set, str, tuple, type(None)})
_ADVICE = "annotate the exact class and make its fields serializable, pass plain data, or use the pickle serializer"


def may_name_models(function: Callable[..., Any]) -> bool:
    """False if a quick look shows that no annotation can be a model."""
    try:
        notes = getattr(function, "__annotations__", None) or {}
        return not all(_is_plain(note) for note in notes.values())
    except Exception:  # noqa: BLE001 - from Python 3.14 on this evaluates the annotations, which are user code
        return True


def _is_plain(note: Any) -> bool:
    return _PLAIN.issuperset(re.findall(r"\w+", note)) if isinstance(note, str) else note in _PLAIN_TYPES


class Models:
    """The parameters of one function that are models, and its result if that is one.

    :param name: the task's name, for errors
    :param skip_first: True if the first parameter is the task itself
    """

    def __init__(self, function: Callable[..., Any], name: str, skip_first: bool = False) -> None:
        self._name = name
        hints = resolved_hints(function)
        self.result = converter_of(hints.pop("return", None))
        # Where the annotation is ambiguous the data stays plain, so a call with an instance is refused.
        found = {each: converter_of(note) or _unchanged for each, note in hints.items() if models_in(note)}
        parameters = list(signature_of(function).parameters.values())[int(skip_first) :] if found else []
        self._by_name: dict[str, Converter | None] = {}
        self._by_place: list[tuple[str, Converter | None]] = []
        self._others_by_place: tuple[str, Converter | None] = ("", None)
        self._others_by_name: Converter | None = None
        for one in parameters:
            made = found.get(one.name)
            if made is not None and one.default is None:
                made = _or_none(made)
            if one.kind is one.VAR_POSITIONAL:
                self._others_by_place = (one.name, made)
            elif one.kind is one.VAR_KEYWORD:
                self._others_by_name = made
            else:
                if one.kind is not one.KEYWORD_ONLY:
                    self._by_place.append((one.name, made))
                self._by_name[one.name] = made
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
        """Check only the arguments that hold model instances; the worker checks plain data.

        Raises:
            EncodeError: One of them would not arrive equal.
        """
        used = serializer_named(serializer)

        def verify(name: str, make: Converter, value: Any) -> None:
            if holds_model(value):
                try:
                    received = make(self._transmitted(name, value, used))
                except ValueError as exc:
                    raise EncodeError(f"{self._name}: argument {name}: {exc}") from None
                self._require_equal(name, value, received)

        if not is_pickle(used):
            self._converted(args, kwargs, verify)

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

    def _require_equal(self, name: str, sent: Any, received: Any) -> None:
        changed = difference(sent, received, name)
        if changed is not None:
            raise EncodeError(f"{self._name}: {changed}; {_ADVICE}")

    def made(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[Sequence[Any], Mapping[str, Any]]:
        """Return the arguments of the current run as the body wants them.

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
            raise TypeError(f"{self._name}: argument {name}: {exc}") from None

    def _converted(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], convert: Callable[[str, Converter, Any], Any]
    ) -> tuple[Sequence[Any], Mapping[str, Any]]:
        places = [*self._by_place, *[self._others_by_place] * (len(args) - len(self._by_place))]
        new_args = [
            value if make is None else convert(name, make, value)
            for value, (name, make) in zip(args, places, strict=False)
        ]
        new_kwargs = {}
        for name, value in kwargs.items():
            make = self._by_name.get(name) if name in self._by_name else self._others_by_name
            new_kwargs[name] = value if make is None else convert(name, make, value)
        return new_args, new_kwargs

    def around(self, body: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap the body so that it can be called with plain data, and so that its result is checked."""

        def call(*args: Any, **kwargs: Any) -> Any:
            if self.result is not None and (run := get_current_run()) is not None:
                run.check_result = self.check_result
            args_made, kwargs_made = self.made(args, kwargs)
            return body(*args_made, **kwargs_made)

        return call


def _unchanged(value: Any) -> Any:
    return value


def _or_none(make: Converter) -> Converter:
    return lambda value: None if value is None else make(value)


def as_annotated(app: Celeriac, name: str, value: Any) -> Any:
    """The result of a task as its annotation has it, if this process knows the task; a value that does not fit stays as
    it is."""
    task = app.tasks.get(name)
    models = None if task is None else task.models()
    if models is None or models.result is None or is_pickle(serializer_named(app.conf["result_serializer"])):
        return value
    try:
        return models.result(value)
    except ValueError:
        return value


def validated(function: Callable[..., Any], name: str, app: Celeriac, options: Mapping[str, Any]) -> Callable[..., Any]:
    """The function with Celery's option ``pydantic=True``: models are made of its arguments at each call, also a plain
    one, and a model that it returns as annotated is dumped. `options` are those of the task."""
    pydantic = import_pydantic()
    strict = options.get("pydantic_strict", False)
    context = {**(options.get("pydantic_context") or {}), "celery_app": app, "celery_task_name": name}
    dump_options = {"mode": "json", **(options.get("pydantic_dump_kwargs") or {})}
    signature = signature_of(function)
    hints = resolved_hints(function)
    wanted = hints.pop("return", None)
    classes = {
        each: found for each, note in hints.items() if (found := _only_model(note, pydantic.BaseModel)) is not None
    }
    result = _only_model(wanted, pydantic.BaseModel)

    def made(args: Sequence[Any], kwargs: Mapping[str, Any]) -> inspect.BoundArguments:
        bound = signature.bind(*args, **kwargs)
        for each, cls in classes.items():
            value = bound.arguments.get(each)
            if each in bound.arguments and not (value is None and hints[each] is not cls):
                bound.arguments[each] = cls.model_validate(value, strict=strict, context=context)
        return bound

    def dumped(value: Any) -> Any:
        return value.model_dump(**dump_options) if result is not None and isinstance(value, result) else value

    if inspect.iscoroutinefunction(function):

        @wraps(function)
        async def call_later(*args: Any, **kwargs: Any) -> Any:
            bound = made(args, kwargs)
            return dumped(await function(*bound.args, **bound.kwargs))

        return call_later

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        bound = made(args, kwargs)
        return dumped(function(*bound.args, **bound.kwargs))

    return call


def _only_model(note: Any, base: type) -> Any:
    """The model that an annotation is, or is beside None."""
    inner = [one for one in typing.get_args(note) if one is not type(None)]
    if len(inner) == 1 and type(None) in typing.get_args(note):
        note = inner[0]
    return note if isinstance(note, type) and issubclass(note, base) else None
