"""Example values, and tasks that report what they received. A worker reads its settings from VALUES_APP."""

from __future__ import annotations

import json
import os
from collections import OrderedDict
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from typing import Any, NamedTuple
from uuid import UUID

from celeriac import Celeriac
from celeriac.exceptions import Ignore
from celeriac.serialization import register

SERIALIZERS = ("json", "msgpack", "yaml", "pickle")
CUSTOM = "values-tagged"


def register_custom() -> None:
    """Register a serializer whose output looks like none of the built-in ones."""
    register(
        CUSTOM,
        lambda value: b"v1:" + json.dumps(value).encode(),
        lambda data: json.loads(data[3:]),
        "application/x-values-tagged",
        "binary",
    )


class Point(NamedTuple):
    x: int
    y: int


class Level(IntEnum):
    HIGH = 3


class Colour(Enum):
    RED = "red"


@dataclass
class Span:
    """Has the methods by which result handles and pydantic models were once recognised."""

    start: int
    end: int

    def as_tuple(self) -> tuple[int, int]:
        return self.start, self.end

    def model_dump(self, **_options: Any) -> str:
        return "not the fields"


class NotATime(datetime):
    """Like pandas' NaT."""

    def isoformat(self, *_args: Any, **_kwargs: Any) -> str:
        return "NaT"


@dataclass
class Example:
    """A value, the serializers that refuse it, and what those that convert it turn it into."""

    value: Any
    refused: tuple[str, ...] = ()
    converted: dict[str, Any] | None = None

    def expected(self, serializer: str) -> Any:
        return (self.converted or {}).get(serializer, self.value)


def _unless_pickled(value: Any) -> dict[str, Any]:
    return dict.fromkeys(("json", "msgpack", "yaml"), value)


_PLAIN_DATA = ("json", "msgpack", "yaml")
_SIGNATURE = {"task": "x", "args": [1], "kwargs": {}, "options": {"task_id": "y"}, "subtask_type": None, "immutable": 0}

EXAMPLES = {
    "none": Example(None),
    "false": Example(False),
    "zero": Example(0),
    "empty text": Example(""),
    "empty list": Example([]),
    "empty dict": Example({}),
    "numbers": Example([True, -(2**63), 2**64 - 1, 1.0, -0.0, 1e300, float("inf"), float("nan")]),
    "huge int": Example(10**30, refused=("msgpack",)),
    "text": Example(["ü€😀\0\n\x85", "null", "1.0", "2030-01-02", "*a", "\nstatus: FAILURE\n"]),
    "lone surrogate": Example("\ud800", refused=("msgpack",)),
    "bytes": Example([b"", b"text", b"\xff\0", b"\0celery-compressed\0", b"\0celeriac\0FAILURE\0"]),
    "decimal": Example(Decimal("19.90"), refused=("msgpack", "yaml")),
    "decimals": Example({"odd": [Decimal("NaN"), Decimal("-0E+3")]}, refused=("msgpack", "yaml")),
    "uuid": Example(UUID(int=7), refused=("msgpack", "yaml")),
    "date": Example(date(2030, 1, 2), refused=("msgpack",)),
    "naive datetime": Example(datetime.fromisoformat("2030-01-02T03:04:05.000006"), refused=("msgpack",)),
    "aware datetime": Example(datetime(2030, 1, 2, tzinfo=timezone(timedelta(hours=-3.5))), refused=("msgpack",)),
    "offset with seconds": Example(
        datetime(1890, 1, 2, tzinfo=timezone(timedelta(seconds=3208))), refused=("msgpack", "yaml")
    ),
    "time": Example(time(3, 4, 5, 6), refused=("msgpack", "yaml")),
    "timedelta": Example(timedelta(seconds=1), refused=_PLAIN_DATA),
    "not a time": Example(NotATime(1, 1, 1), refused=_PLAIN_DATA),
    "tuple": Example((1, (2,)), converted=_unless_pickled([1, [2]])),
    "named tuple": Example(Point(1, 2), refused=("yaml",), converted=_unless_pickled([1, 2])),
    "set": Example({1, 2}, refused=("json", "msgpack")),
    "set of tuples": Example({(1, 2)}, refused=_PLAIN_DATA),
    "ordered dict": Example(OrderedDict(a=1), refused=("yaml",), converted=_unless_pickled({"a": 1})),
    "scalar keys": Example({1: 1, None: 2, 2.5: 3}, converted={"json": {"1": 1, "null": 2, "2.5": 3}}),
    "tuple key": Example({(1, 2): 3}, refused=("json", "yaml")),
    "int enum": Example(Level.HIGH, refused=("yaml",), converted=_unless_pickled(3)),
    "enum": Example(Colour.RED, refused=_PLAIN_DATA),
    "dataclass": Example(Span(1, 2), converted=_unless_pickled({"start": 1, "end": 2})),
    "exception": Example(ValueError("returned, not raised"), refused=_PLAIN_DATA),
    # Values that look like parts of the wire format.
    "type marker": Example({"__type__": "decimal", "__value__": "1"}, refused=("json",)),
    "type marker in a model": Example(
        Span({"__type__": "decimal", "__value__": "1"}, 2),  # type: ignore[arg-type]
        refused=("json",),
        converted=_unless_pickled({"start": {"__type__": "decimal", "__value__": "1"}, "end": 2}),
    ),
    "partial type marker": Example([{"__type__": "decimal"}, {"__type__": "date", "__value__": "x", "more": 1}]),
    "result tuple": Example([["some-id", None], None]),
    "group tuple": Example([["group-id", None], [[["some-id", None], None]]]),
    "chord part": Example([1, "some-id", "FAILURE", {"exc_type": "ValueError"}]),
    "record": Example({"status": "FAILURE", "result": 1, "task_id": "other", "children": []}),
    "exception record": Example({"exc_type": "ValueError", "exc_message": ["x"], "exc_module": "builtins"}),
    "signature": Example(_SIGNATURE),
}


def describe(value: Any) -> str:
    """Return text that is the same for values with the same content and the same types at every depth."""
    if isinstance(value, dict):
        content = ", ".join(sorted(f"{describe(key)}: {describe(item)}" for key, item in value.items()))
    elif isinstance(value, (set, frozenset)):
        content = ", ".join(sorted(map(describe, value)))
    elif isinstance(value, (list, tuple)):
        content = ", ".join(map(describe, value))
    elif isinstance(value, (datetime, time)):
        content = value.isoformat()
    else:
        content = ascii(value)
    return f"{type(value).__name__}({content})"


def make_app(broker: str, backend: str, serializer: str, **settings: Any) -> Celeriac:
    """Return an app that writes messages and results with this serializer."""
    app = Celeriac("values", broker=broker, backend=backend, set_as_current=False)
    app.conf.update(task_serializer=serializer, result_serializer=serializer, accept_content=[serializer], **settings)

    app.task(name="echo")(lambda value: value)
    app.task(name="describe")(describe)
    app.task(name="describe_each")(lambda values: [describe(value) for value in values])
    app.task(name="example")(lambda name: EXAMPLES[name].value)

    @app.task(name="describe_after_retry", bind=True)
    def describe_after_retry(self: Any, value: Any) -> str:
        if not self.request.retries:
            raise self.retry(args=(value,), countdown=0)
        return describe(value)

    @app.task(name="fail")
    def fail(size: int) -> None:
        raise ValueError("x" * size)

    @app.task(name="report", bind=True)
    def report(self: Any, value: Any) -> None:
        self.update_state(state="PROGRESS", meta=value)
        raise Ignore  # the progress data stays

    @app.task(name="report_often", bind=True, track_started=True)
    def report_often(self: Any, count: int) -> int:
        for step in range(count):
            self.update_state(state="PROGRESS", meta=step)
        return count

    return app


if "VALUES_APP" in os.environ:
    register_custom()
    app = make_app(**json.loads(os.environ["VALUES_APP"]))
