"""PyPy's substitute for msgspec, and what either library makes of the same data.

Run as a program, it reads pickled cases from one file and writes the outcomes with the installed msgspec to another.
"""

import dataclasses
import enum
import importlib.util
import pickle
import re
import sys
from collections.abc import Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, TypedDict, TypeVar
from uuid import UUID

FOLDER = Path(__file__).resolve().parents[2] / "pypy" / "src"
T = TypeVar("T")
_FIELD = re.compile(r"at `\$\.[^`]+|(?:unknown|required) field `[^`]*")
"""The part of a message from which the web interfaces take the name of a parameter."""


@cache
def load_substitute() -> ModuleType:
    """Import it under another name, which is the only way to use it on CPython."""
    spec = importlib.util.spec_from_file_location("msgspec_substitute", FOLDER / "msgspec" / "__init__.py")
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


class Pair(NamedTuple):
    left: int
    right: str = "r"


class Options(TypedDict, total=False):
    size: int


class Query(Options):
    text: str


@dataclasses.dataclass
class Tree:
    value: int
    children: "list[Tree]" = dataclasses.field(default_factory=list)

    def __post_init__(self):
        if self.value == 7:
            raise ValueError("not seven")


@dataclasses.dataclass
class Box(Generic[T]):
    items: list[T]


@cache
def annotations(library: ModuleType) -> dict[str, tuple[Any, Any]]:
    """Return annotations made with a library, each with plain data that fits it."""
    struct = library.Struct
    meta = library.Meta

    class Order(struct, frozen=True, omit_defaults=True):
        id: int
        note: str | None = None
        lines: list[float] = library.field(default_factory=list)
        rank: int | library.UnsetType = library.UNSET

    class Urgent(Order, kw_only=True, forbid_unknown_fields=True, rename="kebab"):
        due_at: float
        other: bool = library.field(default=False, name="Other")

    class Camel(struct, rename="camel"):
        first_name: str

    class Row(struct, array_like=True, omit_defaults=True, gc=False):
        key: str
        count: int = 0
        label: str | None = None

    class ClosedRow(Row, forbid_unknown_fields=True, tag="closed"):
        pass

    class Start(struct, array_like=True, tag=0):
        at: float

    class Stop(struct, array_like=True, tag=1):
        code: int = 0

    class Cat(struct, tag_field="kind"):
        lives: int = 9

    class Dog(Cat):
        name: str = ""

    class Envelope(struct):
        body: library.Raw
        size: int = 0

    order = {"id": 1, "note": "n", "lines": [1.5, 2], "rank": 3}
    return {
        "any": (Any, {"a": [1, 2.5, None, True, "é\n"], "b": {}}),
        "scalars": (tuple[bool, int, float, str, None], [True, 1, 1.5, "a", None]),
        "numbers": (list[float | int | None], [1, 1.5, None]),
        "union": (list[bool | int | str | list[int] | dict[str, int]], [True, 1, "a", [1], {"a": 1}]),
        "containers": (tuple[set[int], frozenset[str], tuple[int, ...], Sequence[int]], [[1], ["a"], [1, 2], [3]]),
        "keys": (tuple[dict[int, str], Mapping[Colour, int]], [{"1": "a"}, {"red": 1}]),
        "choices": (tuple[Colour, Level, Literal["a", "b", 3], NewType("Id", int)], ["red", 2, "a", 4]),
        "bytes": (list[bytes], ["YWI="]),
        "datetime": (list[datetime], ["2024-02-29T23:59:59.1234567+01:30", "2024-01-01T00:00:00Z"]),
        "date and time": (tuple[date, time], ["2024-02-29", "23:59:01.5Z"]),
        "duration": (list[timedelta], ["P1DT2H3M4.5S", "-PT1M"]),
        "uuid and decimal": (tuple[UUID, Decimal], ["12345678-1234-5678-1234-56781234567a", "1.50"]),
        "bounds": (tuple[Annotated[int, meta(gt=0, lt=9)], Annotated[float, meta(gt=0, le=2)] | None], [1, 2]),
        "lengths": (Annotated[list[Annotated[str, meta(min_length=1, pattern="^a")]], meta(max_length=2)], ["a"]),
        "zone": (Annotated[datetime, meta(tz=True)], "2024-01-01T00:00:00Z"),
        "named tuple": (Pair, [1, "a"]),
        "typed dict": (Query, {"text": "a", "size": 1}),
        "dataclass": (Tree, {"value": 1, "children": [{"value": 2}]}),
        "generic": (Box[int], {"items": [1]}),
        "struct": (Order, order),
        "subclass": (Urgent, {"id": 1, "due-at": 1.5, "Other": True}),
        "camel": (Camel, {"firstName": "a"}),
        "array": (list[Row], [["a", 1, "b"], ["b"]]),
        "closed array": (ClosedRow, ["closed", "a", 1, None]),
        "tagged arrays": (list[Start | Stop], [[0, 1.5], [1, 2]]),
        "tagged objects": (tuple[Cat | Dog | None, Cat], [{"kind": "Dog", "name": "a"}, {"kind": "Cat"}]),
        "raw": (dict[str, Envelope], {"a": {"body": [1, {"b": '},\\"'}], "size": 1}}),
    }


class Case(NamedTuple):
    """Data to read as one of `annotations`."""

    annotation: str
    reader: Literal["json", "msgpack", "convert", "loose"]
    data: Any


class Outcome(NamedTuple):
    is_accepted: bool
    text: str
    """The value with all its encodings, or the error's class and the field that it names."""


def describe(value: Any) -> Any:
    """Return a form of a value that shows its types, and is the same for both libraries and both interpreters."""
    name = type(value).__name__
    if name == "Raw":
        return name, bytes(value)
    if hasattr(value, "__struct_fields__"):
        return name, [(field, describe(getattr(value, field))) for field in value.__struct_fields__]
    if isinstance(value, dict):
        return name, describe([*value.items()])
    if isinstance(value, (set, frozenset)):
        return name, sorted(map(repr, value))
    if isinstance(value, (list, tuple)):
        return name, [describe(item) for item in value]
    return name, str(value)


def encodings(library: ModuleType, value: Any) -> list[Any]:
    """Return what each writer of a library makes of a value."""
    writers = (
        library.json.encode,
        lambda value: library.json.encode(value, order="deterministic"),
        lambda value: library.json.encode(value, order="sorted"),
        library.msgpack.encode,
        lambda value: describe(library.to_builtins(value)),
        lambda value: describe(library.to_builtins(value, builtin_types=(bytes, datetime), str_keys=True)),
    )
    written = []
    for write in writers:
        try:
            written.append(write(value))
        except (TypeError, OverflowError, UnicodeError) as exc:
            written.append(type(exc).__name__)
    return written


def outcome(library: ModuleType, case: Case) -> Outcome:
    """Read a case with a library, and write the result again."""
    kind, _ = annotations(library)[case.annotation]
    try:
        if case.reader in ("json", "msgpack"):
            value = getattr(library, case.reader).decode(case.data, type=kind)
        else:
            value = library.convert(case.data, kind, strict=case.reader == "convert", str_keys=True)
    except (library.DecodeError, UnicodeDecodeError) as exc:
        return Outcome(is_accepted=False, text=repr((type(exc).__name__, _FIELD.findall(str(exc)))))
    # The order of a set depends on the interpreter, and a Raw belongs to one format.
    written = [] if case.annotation in ("containers", "raw") else encodings(library, value)
    return Outcome(is_accepted=True, text=repr((describe(value), written)))


if __name__ == "__main__":
    import msgspec

    cases = pickle.loads(Path(sys.argv[1]).read_bytes())
    Path(sys.argv[2]).write_bytes(pickle.dumps([tuple(outcome(msgspec, Case(*case))) for case in cases]))
