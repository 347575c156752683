"""Conversion of a task's arguments and result, so that they arrive with their annotated types.

A task such as ``def ship(order: Order, files: set[Path])`` expects an `Order` and a set of paths, but JSON can carry
neither. So the sender dumps each argument to plain data, with the codec of its parameter, and the worker loads it
with the same codec before it calls the function. The worker dumps the result with the codec of the return annotation.
`TaskModels` has these codecs for one task. An annotation that JSON keeps by itself, such as ``list[int]``, gets no
codec, and a task that has only such annotations has no overhead.

A value that fits its annotation is converted. If it would not arrive equal, whoever dumps it gets an `EncodeError`.

Annotations are often wrong, so a value that does not fit usually passes unchanged. The exceptions concern models and arrays:

| The annotation | The argument that does not fit | Sender | Worker |
|---|---|---|---|
| names no model or array: ``set[Path]`` | anything | passes it | passes it |
| names an array: ``NDArray[int64]`` | is or holds a list or an array | refuses it (1) | refuses it |
| determines a model: ``Order``, ``list[Order]`` | plain data | refuses it (1) | refuses it |
| leaves open which model is meant, as a union of dataclasses does | plain data | passes it | passes it |
| is of either kind with models | is or holds a model | refuses it | - |

1. Only in `TaskModels.dump_and_validate`. `TaskModels.dump_arguments` leaves that to the worker.

A dict with the right fields does fit a model. A result that does not fit always passes, and so does None for a
parameter whose default is None.

In three cases, the codecs leave the work to something else:

| Case | What the codecs do |
|---|---|
| The serializer is pickle, which keeps every type. | Nothing is converted or checked. |
| The serializer is a custom one, which may know more types than JSON. | Only annotations that name models are dumped. |
| The task has the option ``pydantic=True``. | pydantic's models are dumped, but `pydantic_option.py` loads them. |
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from celeriac._core.model.calls.dumped import UNSET_KEY, DumpResult, dumped_as, has_lost_arrays
from celeriac._core.model.calls.hidden import HiddenArguments
from celeriac._core.model.calls.introspection import resolved_hints, signature_of
from celeriac._core.model.errors import EncodeError
from celeriac._core.model.ports import Serializer
from celeriac._core.model.runs.context import Run, get_current_run
from celeriac._core.wire.codec.codec import Codec, codec_of, mark_models
from celeriac._core.wire.codec.forms import Form, Transmit
from celeriac._core.wire.pydantic_option import names_base_model
from celeriac._core.wire.serialization.array_values import holds_array
from celeriac._core.wire.serialization.diagnose import GENERAL_ADVICE
from celeriac._core.wire.serialization.models import holds_model
from celeriac._core.wire.serialization.output import dump_output
from celeriac._core.wire.serialization.serializers import (
    JSON,
    PickleSerializer,
    has_plain_types,
    is_built_in,
    is_pickle,
    serializer_named,
)
from celeriac._core.wire.serialization.unset import without_marks

Arguments = tuple[Sequence[Any], Mapping[str, Any]]

_PLAIN_WORDS = frozenset({"Any", "None", "bool", "bytes", "float", "int", "list", "object", "str"})
_PLAIN_TYPES = frozenset({None, Any, bool, bytes, dict, float, int, list, object, str, type(None)})
"""The annotations that certainly need no codec. `_PLAIN_WORDS` is for those that are still text, such as "list[int]"."""
_ADVICE = "annotate the exact class and make its fields serializable, pass plain data, or use the pickle serializer"


def may_name_models(function: Callable[..., Any]) -> bool:
    """Return False if a cheap check shows that none of the function's annotations needs a codec."""
    try:
        declared = getattr(function, "__annotations__", None) or {}
        return not all(_is_plain(annotation) for annotation in declared.values())
    except Exception:  # noqa: BLE001 - from Python 3.14 on this evaluates the annotations, which are user code
        return True


def _is_plain(annotation: Any) -> bool:
    if isinstance(annotation, str):
        return _PLAIN_WORDS.issuperset(re.findall(r"\w+", annotation))
    return annotation in _PLAIN_TYPES


def _with_advice(problem: str) -> str:
    """Return the text of an EncodeError with the advice for annotated values, in place of the serializer's own."""
    problem = problem.removesuffix(f"; {GENERAL_ADVICE}")
    return f"{problem}; {_ADVICE}"


class _Parameter(NamedTuple):
    name: str
    codec: Codec
    allows_none: bool
    """Whether the default is None. None is then passed on unchanged, whatever the annotation says."""


class _LeftToOption(Form):
    """The conversion of a parameter whose models are validated by the task option ``pydantic``, and not by a codec.

    Loading leaves the data unchanged for that validation. Dumping adds the marks for unset fields, and refuses no
    value.
    """

    def __init__(self, codec: Codec) -> None:
        self._codec = codec

    def dump(self, value: Any, transmit: Transmit, path: str) -> Any:
        if holds_model(value):
            with suppress(ValueError, EncodeError):
                return self._codec.dump(value, transmit, path)
        return mark_models(value, transmit)


def _task_codec(annotation: Any, *, has_pydantic_option: bool) -> Codec | None:
    """Return the codec for an annotation of a task, or None if its values need no conversion."""
    codec = codec_of(annotation)
    if codec is None or not codec.is_needed:
        return None
    if has_pydantic_option and names_base_model(annotation):
        return Codec(annotation, _LeftToOption(codec))
    return codec


def transmit_with(serializer: Serializer) -> Transmit:
    """Return a function that serializes and deserializes data, with which a codec tests what the reader would get.

    JSON is used in place of a custom serializer, which may accept only whole messages.
    """
    used = serializer if is_built_in(serializer) else JSON
    return lambda data: used.loads(used.dumps(data))


def _transmit_output_with(serializer: Serializer) -> Transmit:
    """Like `transmit_with`, for a result, which may have arrays without an annotation."""
    used = serializer if is_built_in(serializer) else JSON
    return lambda data: used.loads(dump_output(used, data))


def _is_left_to(serializer: Serializer, codec: Codec) -> bool:
    """Return whether the values of this codec are passed to the serializer without being dumped."""
    return is_pickle(serializer) or not (has_plain_types(serializer) or codec.names_models)


def _lacks_keys(data: Any, full_data: Any) -> bool:
    """Return whether `full_data` has a key, at any depth, that `data` does not have."""
    if isinstance(data, Mapping) and isinstance(full_data, Mapping):
        items = {str(key): item for key, item in data.items()}
        full_items = {str(key): item for key, item in full_data.items() if key != UNSET_KEY}
        return any(key not in items or _lacks_keys(items[key], item) for key, item in full_items.items())
    if isinstance(data, (list, tuple)) and isinstance(full_data, (list, tuple)):
        return len(data) < len(full_data) or any(map(_lacks_keys, data, full_data))
    return False


class TaskModels:
    """The codecs for the parameters and the return value of one task function.

    Args:
        function: The task's body.
        name: The task's name, for error messages.
        skip_first: Whether the first parameter is the task itself.
        hidden: Returns the arguments that errors must not show.
        has_pydantic_option: Whether the task has the option ``pydantic=True``.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        name: str,
        skip_first: bool,
        hidden: Callable[[], HiddenArguments | None],
        *,
        has_pydantic_option: bool,
    ) -> None:
        self._hidden = hidden
        self._name = name

        hints = resolved_hints(function)
        codec_for = partial(_task_codec, has_pydantic_option=has_pydantic_option)
        self.result = codec_for(hints.pop("return", None))
        """The codec of the return annotation, or None if the result needs none."""
        if has_pydantic_option and self.result is not None and self.result.names_models:
            self.result = None  # the option dumps it

        codecs = {key: codec for key, annotation in hints.items() if (codec := codec_for(annotation)) is not None}
        self.has_parameters = bool(codecs)
        """Whether any parameter has a codec."""

        self._by_name: dict[str, _Parameter | None] = {}
        """The parameters that can be passed by name. Here and in `_by_position`, None is one that needs no codec."""
        self._by_position: list[_Parameter | None] = []
        self._annotations: list[Any] = []
        """The annotations of all parameters that take positional arguments, including those that need no codec."""
        self._var_positional: _Parameter | None = None
        self._var_keyword: _Parameter | None = None
        self._is_variadic = False
        """Whether the function has ``*args``, with or without a codec."""

        if codecs:
            for declared in list(signature_of(function).parameters.values())[int(skip_first) :]:
                self._add(declared, codecs.get(declared.name))
                if declared.kind not in (declared.KEYWORD_ONLY, declared.VAR_KEYWORD):
                    self._annotations.append(hints.get(declared.name))

    def _add(self, declared: inspect.Parameter, codec: Codec | None) -> None:
        parameter = None if codec is None else _Parameter(declared.name, codec, declared.default is None)
        if declared.kind is declared.VAR_POSITIONAL:
            self._var_positional = parameter
            self._is_variadic = True
        elif declared.kind is declared.VAR_KEYWORD:
            self._var_keyword = parameter
        else:
            if declared.kind is not declared.KEYWORD_ONLY:
                self._by_position.append(parameter)
            if declared.kind is not declared.POSITIONAL_ONLY:
                self._by_name[declared.name] = parameter

    @property
    def takes_models_first(self) -> bool:
        """Whether the parameter that gets the result of an earlier step names a model."""
        first = self._by_position[0] if self._by_position else self._var_positional
        return first is not None and first.codec.names_models

    # In the sender.

    def dump_and_validate(self, args: Sequence[Any], kwargs: Mapping[str, Any], serializer: str) -> Arguments:
        """Return the arguments as they are sent with this serializer, and refuse those that a worker would refuse.

        Raises:
            TypeError: An argument does not fit its annotated model or array. The message names the field.
            EncodeError: An argument has no plain form, or would not arrive equal.
        """
        return self._dumped(args, kwargs, serializer, validates=True)

    def dump_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any], serializer: str) -> Arguments:
        """Like `dump_and_validate`, but leave it to the worker to validate plain data. Raises only EncodeError."""
        return self._dumped(args, kwargs, serializer, validates=False)

    def _dumped(self, args: Sequence[Any], kwargs: Mapping[str, Any], serializer: str, *, validates: bool) -> Arguments:
        used = serializer_named(serializer)
        if is_pickle(used):
            return args, kwargs
        transmit = transmit_with(used)

        def dump(name: str, codec: Codec, value: Any) -> Any:
            if _is_left_to(used, codec):
                return value

            # These are the three rows of the module's first table in which the sender refuses a value.
            is_checked = validates and (codec.is_enforced or codec.is_unfit_for_array(value))
            must_fit = is_checked or (codec.names_models and holds_model(value))
            dump_value = codec.dump if must_fit else codec.dump_if_fitting
            try:
                return dump_value(value, transmit, name)
            except EncodeError as exc:
                raise EncodeError(_with_advice(self._about_argument(name, exc))) from None
            except ValueError as exc:
                error_class = TypeError if validates else EncodeError
                raise error_class(self._about_argument(name, exc)) from None

        return self._converted(args, kwargs, dump)

    def with_annotated_types(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Arguments:
        """Return the arguments with their plain data loaded, so that they can be compared with the objects themselves.

        Data that does not fit is left as it is. So is data that lacks a field, whose default may differ at each load.
        """
        transmit = transmit_with(JSON)

        def typed(_name: str, codec: Codec, value: Any) -> Any:
            if holds_model(value):
                return value
            with suppress(ValueError, EncodeError):
                loaded = codec.load(value)
                # An array is compared as the list that is sent, which no dtype has rounded.
                if not holds_array(loaded) and not _lacks_keys(value, codec.dump_if_fitting(loaded, transmit)):
                    return loaded
            return value

        return self._converted(args, kwargs, typed)

    # In the worker.

    def load_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Arguments:
        """Return the arguments of the current run with their annotated types.

        Raises:
            TypeError: An argument does not fit its annotated model or array. The message names the field.
        """
        run = get_current_run()
        fields = None if run is None else run.context.fields
        if not self.has_parameters or (fields is not None and fields.content_type == PickleSerializer.content_type):
            return args, kwargs
        return self._converted(args, kwargs, self._load)

    def _load(self, name: str, codec: Codec, data: Any) -> Any:
        try:
            return codec.load(data)
        except ValueError as exc:
            if codec.is_enforced or codec.is_unfit_for_array(data):
                raise TypeError(self._about_argument(name, exc)) from None
        return data  # it does not fit, and passes unchanged

    def wrap(self, body: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap the body so that it can be called with plain data, and so that its run dumps the result."""

        def call(*args: Any, **kwargs: Any) -> Any:
            if self.result is not None and (run := get_current_run()) is not None:
                run.dump_result = self.dump_result
            loaded_args, loaded_kwargs = self.load_arguments(args, kwargs)
            return body(*loaded_args, **loaded_kwargs)

        return call

    def dump_result(self, value: Any, serializer: Serializer) -> Any:
        """Return a result as it is serialized. Raises EncodeError if it would not arrive equal."""
        if self.result is None or _is_left_to(serializer, self.result):
            return value
        try:
            return self.result.dump_if_fitting(value, _transmit_output_with(serializer), "result")
        except EncodeError as exc:
            raise EncodeError(_with_advice(f"{self._name}: {self._shown('result', exc)}")) from None

    # On both sides.

    def _converted(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], convert: Callable[[str, Codec, Any], Any]
    ) -> Arguments:
        """Return the arguments with ``convert(name, codec, value)`` in place of each one whose parameter has a codec."""

        def converted(value: Any, parameter: _Parameter | None, keyword: str = "") -> Any:
            if parameter is None or (value is None and parameter.allows_none):
                return value
            return convert(keyword or parameter.name, parameter.codec, value)

        surplus = len(args) - len(self._by_position)  # these go to ``*args``
        positions = self._by_position + [self._var_positional] * surplus
        return (
            [converted(value, parameter) for value, parameter in zip(args, positions, strict=False)],
            {key: converted(value, self._by_name.get(key, self._var_keyword), key) for key, value in kwargs.items()},
        )

    def _about_argument(self, name: str, problem: object) -> str:
        return f"{self._name}: argument {name}: {self._shown(name, problem)}"

    def _shown(self, name: str, problem: object) -> object:
        """Return a problem, unless its text, which may quote a value, is about something hidden."""
        hidden = self._hidden()
        if hidden is None:
            return problem

        # If all positional arguments are hidden, a secret may be at any position, whatever the parameter is called.
        may_be_shifted_secret = hidden.rest_from == 0
        words = [name, *re.findall(r"\w+", f"{problem}")]
        if not (may_be_shifted_secret or any(map(hidden.has_name, words))):
            return problem
        return f"{name} does not fit its annotation or would not arrive equal; the details are hidden"

    # Arguments that a decorator may shift.

    def may_be_shifted(
        self, args: Sequence[Any], missing: Sequence[str], shifts: range, serializer: Serializer
    ) -> bool:
        """Return whether a call shows that its positional values are not for the parameters in their positions.

        A decorator around the task's function may add or remove positional arguments. If one supplies the `session` of
        ``def pay(session, order: Order)``, the caller writes ``pay.delay(order)``, and the order is at the position of
        `session`. Each value would then be converted with the annotation of a neighbouring parameter, so the caller of
        this method refuses a call for which it returns True.

        Most decorators only pass their arguments on, and the calls of such tasks have to be accepted. That includes
        values that are already plain data, as those from a stored schedule or an earlier step of a workflow are. So a
        shift is assumed only if the call shows one. The first row that applies decides:

        | | The call | Shifted |
        |---|---|---|
        | 1 | leaves out a required parameter that has a codec | yes |
        | 2 | has a model for a parameter without a codec | yes |
        | 3 | has, for a parameter without a codec, a value of the class that a later parameter names | yes |
        | 4 | has no value whose type would change, so that a shift does no harm | no |
        | 5 | is complete, and fits the annotations as it is | no |
        | 6 | would fit the annotations after one of `shifts` | yes |
        | 7 | is any other | no |

        Args:
            args: The positional arguments.
            missing: The required parameters that the call leaves out.
            shifts: By how many positions a decorator could move the values to the right. A negative one is to the left.
            serializer: The task's serializer.
        """
        if not self.has_parameters or is_pickle(serializer):  # nothing is converted
            return False

        # Rows 1 to 3.
        lacks_converted_value = any(self._by_name.get(name) for name in missing)
        unconverted = [value for value, parameter in zip(args, self._by_position, strict=False) if parameter is None]
        if lacks_converted_value or holds_model(unconverted) or self._is_meant_for_later_parameter(args):
            return True

        # Rows 4 and 5.
        if not self._changes_a_type(args) or (not missing and self._fits(args, 0)):
            return False

        return any(self._fits(args, shift) for shift in shifts if shift)

    def _is_meant_for_later_parameter(self, args: Sequence[Any]) -> bool:
        """Return whether a value has the class of a later parameter, while the one in its position has no codec."""
        for position, (value, parameter) in enumerate(zip(args, self._by_position, strict=False)):
            later = filter(None, self._by_position[position + 1 :])
            if parameter is None and any(other.codec.names_class_of(value) for other in later):
                return True
        return False

    def _changes_a_type(self, args: Sequence[Any]) -> bool:
        """Return whether a value may arrive with another type. A model does not count, because it validates its data."""
        for value, parameter in zip(args, self._by_position, strict=False):
            if parameter is None or value is None or parameter.codec.is_enforced:
                continue
            if not parameter.codec.names_class_of(value):
                return True
        return False

    def _fits(self, args: Sequence[Any], shift: int) -> bool:
        """Return whether the values fit the annotations if they are moved to the right. None fits everything."""
        last = len(self._annotations) - 1
        for position, value in enumerate(args, shift):
            if position > last and not self._is_variadic:
                return False
            codec = None if position < 0 else codec_of(self._annotations[min(position, last)])
            if codec is not None and value is not None and not codec.fits(value):
                return False
        return True


def is_array_result(value: Any, dump: DumpResult | None) -> bool:
    """Return whether a result has arrays, or had them before it was read back. `dump` is `Run.dump_result`.

    Plain data does not show that. Whoever stores a result for `restore_result` therefore stores this answer with it.
    """
    return holds_array(value) or has_lost_arrays(dump)


def restore_result(run: Run, data: Any, *, had_arrays: bool = False) -> Any:
    """Make `data`, a result that has already been dumped, the result of `run`, and return it without its marks.

    This is for a run that takes its result from elsewhere, such as an earlier attempt. The data must not be dumped
    again, so `run.dump_result` is replaced. If there are marks, it returns the original `data`, so that later steps get
    them. `had_arrays` is what `is_array_result` has returned when the result was stored.
    """
    value = without_marks(data)
    if had_arrays and not holds_array(data):  # pickle and typed bytes keep them
        run.dump_result = dumped_as(data, has_lost_arrays=True)
    else:
        run.dump_result = None if value is data else dumped_as(data)
    return value
