"""The conversion of arguments that the codecs of a task do not cover: numpy's scalars, and arrays for plain lists.

A parameter such as ``vector: list[float]`` has no codec, so that the usual call of its task stays cheap. Its annotation
is read only when a call has an array. An array that no annotation takes is left as it is, and the serializer refuses it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any, get_origin

from celeriac._core.model.calls.introspection import resolved_hints, signature_of
from celeriac._core.model.errors import EncodeError
from celeriac._core.model.marks.durable import NOTIFY_TASK
from celeriac._core.model.marks.internal_tasks import ACCUMULATE_TASK
from celeriac._core.model.ports import Serializer
from celeriac._core.wire.arguments import Arguments, transmit_with
from celeriac._core.wire.codec.annotations import models_in, names_array, parts_of
from celeriac._core.wire.codec.codec import codec_of
from celeriac._core.wire.serialization.array_values import holds_array, holds_array_or_scalar, with_lists, with_numbers
from celeriac._core.wire.serialization.arrays import array_like_members
from celeriac._core.wire.serialization.serializers import has_plain_types, is_pickle, serializer_named

RELAYS = (NOTIFY_TASK, ACCUMULATE_TASK)
"""The built-in tasks that only pass a result on."""


def dump_arrays(
    tasks: Mapping[str, Any], name: str, args: Sequence[Any], kwargs: Mapping[str, Any], serializer: str
) -> Arguments:
    """Return the arguments of a call with numbers for numpy's scalars, and lists for the arrays of list parameters.

    Raises:
        EncodeError: Such an array cannot be converted.
    """
    if not holds_array_or_scalar([*args, *kwargs.values()]):
        return args, kwargs
    used = serializer_named(serializer)
    if not has_plain_types(used):
        return args, kwargs
    if name in RELAYS:
        return with_lists(args), kwargs

    annotations = _annotations_of(tasks.get(name))

    def dumped(value: Any, annotation: Any, path: str) -> Any:
        value = with_numbers(value)
        codec = codec_of(annotation) if holds_array(value) else None
        return value if codec is None else codec.dump_arrays(value, transmit_with(used), path)

    return (
        tuple(dumped(value, annotations.at(position), f"args[{position}]") for position, value in enumerate(args)),
        {key: dumped(value, annotations.of(key), key) for key, value in kwargs.items()},
    )


def require_takes_results(tasks: Mapping[str, Any], name: str, results: Any, serializer: Serializer) -> None:
    """Raise EncodeError if a task after a chord's header would get a list for an array in `results` without asking for one.

    The results of a header are stored as plain data, so the sender of the body can no longer tell.
    """
    if name in RELAYS or not has_plain_types(serializer):
        return

    transmit = transmit_with(serializer)
    results = with_numbers(results)
    if (codec := codec_of(_annotations_of(tasks.get(name)).at(0))) is not None:
        results = codec.dump_if_fitting(codec.dump_arrays(results, transmit, "results"), transmit, "results")

    try:
        transmit(results)
    except EncodeError as exc:
        raise EncodeError(f"{name} cannot take the results of the group before it: results{exc}") from None


def require_takes_lost_arrays(tasks: Mapping[str, Any], name: str, serializer: Serializer) -> None:
    """Raise EncodeError if a task would get a list without asking for one, for an array in a result that was read back.

    It is no longer known where in the result the arrays were. So the annotation of the task's first parameter is enough
    if any part of it takes one. `serializer` carries the result to the task.
    """
    annotation = _annotations_of(tasks.get(name)).at(0)
    if name in RELAYS or any(map(_takes_list, parts_of(annotation))):
        return

    if is_pickle(serializer):  # no annotation is applied to such a message
        advice = "set result_serializer to pickle, or annotate its parameter as a list"
    elif names_array(annotation) or models_in(annotation):
        return
    else:
        advice = "annotate its parameter as an array or a list"
    raise EncodeError(f"{name} would get a list for an array in the stored result before it; {advice}")


def _takes_list(annotation: Any) -> bool:
    """Return whether an annotation is `ArrayLike`, `list`, or an abstract class of that such as `Sequence`."""
    if array_like_members(annotation):
        return True

    cls = get_origin(annotation) or annotation
    return cls is list or (getattr(cls, "__module__", "") == "collections.abc" and issubclass(list, cls))


class _Annotations:
    """The annotations of a function's parameters. Each is None if it is missing."""

    def __init__(self, function: Callable[..., Any] | None) -> None:
        self._by_position: list[Any] = []
        self._by_name: dict[str, Any] = {}
        self._var_positional: Any = None
        self._var_keyword: Any = None
        if function is None:
            return

        hints = resolved_hints(getattr(function, "__func__", function))
        for name, parameter in signature_of(function).parameters.items():
            if parameter.kind is parameter.VAR_POSITIONAL:
                self._var_positional = hints.get(name)
            elif parameter.kind is parameter.VAR_KEYWORD:
                self._var_keyword = hints.get(name)
            else:
                self._by_name[name] = hints.get(name)
                if parameter.kind is not parameter.KEYWORD_ONLY:
                    self._by_position.append(hints.get(name))

    def at(self, position: int) -> Any:
        return self._by_position[position] if position < len(self._by_position) else self._var_positional

    def of(self, name: str) -> Any:
        return self._by_name.get(name, self._var_keyword)


_read_annotations = lru_cache(maxsize=1024)(_Annotations)


def _annotations_of(task: Any) -> _Annotations:
    """Return the annotations of a task. There are none if it is None, or if its app ignores them as Celery does."""
    return _read_annotations(None if task is None or task._celeriac.follows_celery else task.run)
