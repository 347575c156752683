"""The annotations of an exposed task: as checks of the arguments that clients send, and as JSON Schema.

The arguments of HTTP clients arrive as JSON. The gateway checks each one against the annotation of its parameter, so
that a wrong call is refused before it is sent.

A `Codec` loads plain JSON data as the type of one annotation, and dumps a value back.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from inspect import Parameter
from typing import Any, NamedTuple

import msgspec

from celeriac._core.model.calls.introspection import resolved_hints, signature_of
from celeriac._core.model.errors import DecodeError, EncodeError
from celeriac._core.wire.arguments import transmit_with
from celeriac._core.wire.codec.annotations import models_in
from celeriac._core.wire.codec.codec import Codec, codec_of
from celeriac._core.wire.codec.forms import form_of
from celeriac._core.wire.codec.libraries import Converter, import_pydantic
from celeriac._core.wire.pydantic_option import pydantic_validators
from celeriac._core.wire.serialization.models import is_pydantic
from celeriac._core.wire.serialization.serializers import JSON, serializer_named
from celeriac.app.task import Task
from celeriac.web.security import RequestError

_THROUGH_JSON = transmit_with(JSON)
"""A function that encodes a value as JSON and decodes it again, and so returns what a worker would receive."""
_COMPONENTS = "#/components/schemas/"


class _Parameter(NamedTuple):
    declared: Parameter
    annotation: Any = Any
    convert: Converter | None = None
    """Converts plain data to the annotated type, and raises if it does not fit. None if anything is accepted."""

    def checked(self, value: Any, serializer: str, name: str = "") -> Any:
        """Check a client's value against the annotation, and return the value to send.

        Where possible, the typed value is sent, such as a datetime in place of its text. The client's own value is sent
        if the check cannot be made here, if the annotation has models, or if the serializer refuses the typed value.

        Raises:
            RequestError: The value does not fit the annotation.
        """
        if self.convert is None or (value is None and self.declared.default is None):
            return value

        try:
            converted = self.convert(_THROUGH_JSON(value))  # as the worker will read it
        except (ValueError, TypeError, RecursionError, EncodeError, DecodeError) as exc:
            raise RequestError(name[:100] or self.declared.name, str(exc)[:300]) from None
        except Exception:  # noqa: BLE001 - a model's validator may need what only a worker has
            return value

        if models_in(self.annotation):  # the worker builds those from plain data
            return value

        codec = codec_of(self.annotation)
        try:
            typed = _THROUGH_JSON(value if codec is None else codec.dump_if_fitting(converted, _THROUGH_JSON))
            serializer_named(serializer).dumps(([typed], {}, {}))  # a custom one may accept only whole bodies
        except Exception:  # noqa: BLE001 - serializers are user code
            return value
        return typed


class TaskParameters:
    """The parameters of one task."""

    def __init__(self, task: Task[Any, Any]) -> None:
        function = getattr(task.run, "__func__", task.run)
        self._is_checked = bool(task.app.strict_typing if task.typing is None else task.typing)
        self._serializer = task.serializer or task.app.conf["task_serializer"]
        if self._serializer == "encrypted":  # it can carry the same types as JSON, so JSON is used for the checks
            self._serializer = "json"

        hints = resolved_hints(function) if self._is_checked else {}
        # A task with ``pydantic=True`` has converters of its own, by parameter name. They take precedence.
        own: Mapping[str, Converter] = {}
        if getattr(task, "pydantic", False):
            own = pydantic_validators(hints, vars(type(task)), {"celery_app": task.app, "celery_task_name": task.name})

        self.all: list[_Parameter] = []
        for name, declared in signature_of(task.run).parameters.items():
            convert = (own.get(name) or _converter(hints[name])) if name in hints else None
            self.all.append(_Parameter(declared, hints[name], convert) if convert else _Parameter(declared))

        self._positional = self._of_kind(Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
        self._named = {
            one.declared.name: one for one in self._of_kind(Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
        }
        self._more_args = next(iter(self._of_kind(Parameter.VAR_POSITIONAL)), None)
        self._more_kwargs = next(iter(self._of_kind(Parameter.VAR_KEYWORD)), None)

    def _of_kind(self, *kinds: object) -> list[_Parameter]:
        return [one for one in self.all if one.declared.kind in kinds]

    def checked(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[list[Any], dict[str, Any]]:
        """Return the arguments to send. Those that have no parameter are left to the check of the signature.

        Raises:
            RequestError: An argument does not fit its annotation.
        """
        # The parameter of each position. Surplus arguments belong to ``*args``, or to None if the task has no such
        # parameter.
        positions = [*self._positional, *[self._more_args] * len(args)]
        named = {name: self._named.get(name, self._more_kwargs) for name in kwargs}
        return (
            [
                one.checked(value, self._serializer) if one else value
                for value, one in zip(args, positions, strict=False)
            ],
            {
                name: one.checked(kwargs[name], self._serializer, name) if one else kwargs[name]
                for name, one in named.items()
            },
        )

    def schemas(self, of_annotation: Mapping[int, dict[str, Any]]) -> dict[str, Any]:
        """Return the JSON schemas of ``args`` and ``kwargs`` in a request for this task.

        `of_annotation` has the schema of each annotation by the annotation's `id`, as `annotation_schemas` returns it.
        """

        def schema(one: _Parameter) -> dict[str, Any]:
            found = of_annotation.get(id(one.annotation), {})
            if found and one.declared.default is None and {"type": "null"} not in found.get("anyOf", ()):
                found = {"anyOf": [found, {"type": "null"}]}

            is_required = one.declared.default is Parameter.empty and one not in (self._more_args, self._more_kwargs)
            remark = {"description": "Required, in args or kwargs."} if is_required else {}
            return {"title": one.declared.name, **remark, **found}

        args: dict[str, Any] = {"type": "array", "items": schema(self._more_args) if self._more_args else {}}
        if self._positional:
            args["prefixItems"] = [schema(one) for one in self._positional]
        if self._is_checked and not self._more_args:
            args["maxItems"] = len(self._positional)

        kwargs = {
            "type": "object",
            "properties": {name: schema(one) for name, one in self._named.items()},
            "additionalProperties": schema(self._more_kwargs) if self._more_kwargs else not self._is_checked,
        }
        return {"args": args, "kwargs": kwargs}


def _converter(annotation: Any) -> Converter | None:
    """Return the function that converts a client's value to the annotated type, or None if the value is not checked.

    An annotation with models is checked if it leaves no doubt which model is meant (`is_enforced`). Any other is
    checked if JSON Schema can describe it, because otherwise no JSON value could satisfy it.
    """
    codec = Codec(annotation, form_of(annotation, by_schema=True))
    is_checked = codec.is_enforced if codec.names_models else annotation is not Any and _has_schema(annotation)
    return codec.load if is_checked else None


def _uses_pydantic(annotation: Any) -> bool:
    return any(map(is_pydantic, models_in(annotation)))


def _has_schema(annotation: Any) -> bool:
    try:
        if _uses_pydantic(annotation):
            import_pydantic().TypeAdapter(annotation).json_schema()
        else:
            msgspec.json.schema(annotation)
    except Exception:  # noqa: BLE001 - annotations are user code
        return False
    return True


def annotation_schemas(tasks: Iterable[TaskParameters]) -> tuple[dict[int, dict[str, Any]], dict[str, Any]]:
    """Return the schemas of the tasks' annotations by their `id`, and the components that those refer to.

    The components are the named schemas that an OpenAPI document shares. pydantic describes the annotations that have
    pydantic models, and msgspec all others. Each of the two gets all of its annotations at once, so that it can tell
    classes of the same name apart.
    """
    found = {id(one.annotation): one.annotation for task in tasks for one in task.all if _has_schema(one.annotation)}
    plain = {key: annotation for key, annotation in found.items() if not _uses_pydantic(annotation)}
    listed, named = msgspec.json.schema_components(plain.values(), ref_template=_COMPONENTS + "types.{name}")
    schemas = dict(zip(plain, listed, strict=True))
    components = {f"types.{name}": schema for name, schema in named.items()}
    if len(plain) < len(found):
        adapter = import_pydantic().TypeAdapter
        inputs = [(key, "validation", adapter(annotation)) for key, annotation in found.items() if key not in plain]
        by_key, shared = adapter.json_schemas(inputs, ref_template=_COMPONENTS + "models.{model}")
        schemas |= {key: schema for (key, _), schema in by_key.items()}
        components |= {f"models.{name}": schema for name, schema in shared.get("$defs", {}).items()}
    return schemas, components
