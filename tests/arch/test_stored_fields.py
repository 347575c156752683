"""The fields of stored records are only appended, each with a default. `stored_fields.txt` has all that were ever written.

``CELERIAC_WRITE_DOCS=1`` adds the lines of new fields, and no line ever leaves the file. To remove, move or retype a
field, convert the earlier shape in `celeriac._core.wire.migrations`, and record the stores of a further format
(`tests/integration/upgrades`). Then put ``migrated`` and a space before the old lines. Do that too for a record or a
positional field that is only renamed.

This does not see the names of keys, Lua scripts or digests. The recorded stores have to.
"""

from __future__ import annotations

import ast
import importlib
import os
import re
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from msgspec import Struct, inspect

from support.paths import SOURCE

pytestmark = pytest.mark.slow

RECORD = Path(__file__).with_name("stored_fields.txt")
NOT_STORED = re.compile(r"\.(ipc|system|console|cli|contrib|testing|web|extra|launcher|inspection)\b")
"""The modules whose records pass only between the processes of one worker, or have a format of other software."""
DECODED_GENERICALLY = {
    "celeriac._core.limits.table": ("BucketRecord", "Changes", "Override", "_StepLimit"),
    "celeriac.adapters.base.identity": ("BrokerRecord",),
    "celeriac.adapters.base.lasting": ("Lasting",),
    "celeriac.adapters.extra.kafka.progress": ("Span",),
    "celeriac.beat.store": ("EntryOrigin", "RunRecord", "StoredEntry"),
    "celeriac._features.bundles.notes": ("Note",),
    "celeriac._features.equal_calls.leaders": ("LeaderRecord",),
    "celeriac._features.equal_calls.rules": ("KeyHistory", "Successor"),
    "celeriac._features.equal_calls.replacements": ("Replacement",),
}
"""The stored records whose types reach msgspec in a variable. All others are found in the source."""


def decoded_types() -> Iterator[object]:
    """Yield each type that the source gives to a decoder of msgspec."""
    for file in sorted((SOURCE / "celeriac").rglob("*.py")):
        name = ".".join(file.relative_to(SOURCE).with_suffix("").parts).removesuffix(".__init__")
        text = file.read_text("utf-8")
        if NOT_STORED.search(name) or not re.search(r"msgspec\.(json|msgpack)\.(decode|Decoder)", text):
            continue

        namespace = vars(importlib.import_module(name))
        for expression in type_expressions(ast.parse(text)):
            names = {node.id for node in ast.walk(expression) if isinstance(node, ast.Name)}
            if not names & {"kind", "row", "self"}:
                yield eval(ast.unparse(expression), dict(namespace))

    for name, class_names in DECODED_GENERICALLY.items():
        yield from (getattr(importlib.import_module(name), class_name) for class_name in class_names)


def type_expressions(module: ast.Module) -> Iterator[ast.expr]:
    for call in ast.walk(module):
        if isinstance(call, ast.Call) and re.match(
            r"(partial\()?msgspec\.(json|msgpack)\.[dD]ecode", ast.unparse(call)
        ):
            yield from (keyword.value for keyword in call.keywords if keyword.arg == "type")
            if ast.unparse(call.func).endswith("Decoder"):
                yield from call.args


def name_of(cls: type) -> str:
    """Several modules have a private class of one name, so that gets its module's too."""
    return f"{cls.__module__.rpartition('.')[2]}:{cls.__name__}" if cls.__name__.startswith("_") else cls.__name__


def forms_of(info: inspect.Type, records: list) -> list[str]:
    """Return each form that a value of a type may have, such as ``list of str``. Add the records in it to `records`."""
    match info:
        case inspect.StructType() | inspect.NamedTupleType():
            records.append(info)
            return [name_of(info.cls)]
        case inspect.UnionType():
            return [form for member in info.types for form in forms_of(member, records)]
        case inspect.LiteralType():
            return [*map(repr, info.values)]
        case inspect.DictType():
            keys, values = forms_of(info.key_type, records), forms_of(info.value_type, records)
            return [f"map of {key} to {value}" for key in keys for value in values]
        case inspect.TupleType():
            items = enumerate(info.item_types)
            return [f"item {position} {form}" for position, item in items for form in forms_of(item, records)]
        case inspect.CollectionType():
            return [f"list of {form}" for form in forms_of(info.item_type, records)]
    return [type(info).__name__.removesuffix("Type").lower()]


def lines_of(types: list[object]) -> dict[str, bool]:
    """Return the lines that describe the records in some types, each with whether its field lacks a default."""
    records: list = []
    for info in inspect.multi_type_info(types):
        forms_of(info, records)

    lines = {}
    seen_classes = set()
    for record in records:
        if record.cls in seen_classes:
            continue
        seen_classes.add(record.cls)

        is_positional = isinstance(record, inspect.NamedTupleType) or record.array_like
        omits_defaults = isinstance(record, inspect.StructType) and record.cls.__struct_config__.omit_defaults
        for position, field in enumerate(record.fields):
            place = f"{name_of(record.cls)} {f'[{position}] ' if is_positional else ''}{field.encode_name}"
            lines |= {f"{place}: {form}": field.required for form in forms_of(field.type, records)}
            if omits_defaults and field.default is not msgspec.NODEFAULT:  # it is what a stored record leaves out
                lines[f"{place} = {field.default!r}"] = False
    return lines


def breaks_of(recorded: list[str], present: dict[str, bool]) -> list[str]:
    """Return the lines that are gone, and the new fields of known records that lack a default."""
    known_records = {line.split()[0] for line in recorded}
    known_fields = {line.partition(": ")[0] for line in recorded}
    lost = [line for line in recorded if line not in present and not line.startswith("migrated ")]
    required = [line for line, is_required in present.items() if is_required and line.split()[0] in known_records]
    return [*lost, *(line for line in required if line.partition(": ")[0] not in known_fields)]


def test_no_stored_field_is_removed_moved_or_retyped_and_a_new_one_has_a_default():
    present = lines_of([*decoded_types()])
    recorded = RECORD.read_text().splitlines()
    assert breaks_of(recorded, present) == []

    added = present.keys() - set(recorded)
    if "CELERIAC_WRITE_DOCS" in os.environ:
        RECORD.write_text("".join(f"{line}\n" for line in sorted([*recorded, *added])))
    else:
        assert added == set(), "record these with CELERIAC_WRITE_DOCS=1, and record the stores of a further format"


@pytest.mark.parametrize(
    ("fields", "options", "is_break"),
    [
        ([("id", str), ("count", int), ("note", str, "")], {"array_like": True}, False),
        ([("id", str), ("count", int | None)], {"array_like": True}, False),
        ([("id", str), ("count", int), ("note", str)], {"array_like": True}, True),
        ([("count", int), ("id", str)], {"array_like": True}, True),
        ([("id", str)], {"array_like": True}, True),
        ([("id", str), ("count", list[int])], {"array_like": True}, True),
        ([("id", str), ("count", int)], {}, True),
    ],
)
def test_the_check_tells_growth_from_a_break(fields, options, is_break):
    class Order(Struct, array_like=True):
        id: str
        count: int

    changed = msgspec.defstruct("Order", fields, **options)
    assert bool(breaks_of([*lines_of([Order])], lines_of([changed]))) == is_break
