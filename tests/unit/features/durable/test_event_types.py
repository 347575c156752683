"""Every sender refuses an event that does not fit the awaited type, and never one that the task would take."""

import asyncio
import base64
import enum
from collections.abc import Sequence
from dataclasses import dataclass, make_dataclass
from datetime import date
from typing import Annotated, Any, Literal, TypedDict, TypeVar

import msgspec
import pytest
import typing_extensions
from typing_extensions import Required

from celeriac import durable
from celeriac._core.wire.codec.codec import codec_of
from celeriac._core.wire.codec.shapes import Shape, find_misfit
from celeriac._features.durable.journals.event_types import EventType, encode_event_type
from celeriac.operations import InvalidArgument
from celeriac.testing import Sandbox

pytest.importorskip("msgspec.inspect", reason="the substitute for PyPy cannot describe types")


@dataclass
class Approval:
    by: str
    level: Literal["low", "high"] = "low"


@dataclass
class Rejection:
    reason: str


@dataclass
class Tree:
    by: "list[Tree] | None"


class Renamed(msgspec.Struct, rename={"name": "by"}):
    name: int


class Row(msgspec.Struct, array_like=True):
    by: str


class Form(TypedDict):
    by: float


class LooseForm(TypedDict, total=False):
    by: "Required[str]"


class Level(enum.Enum):
    LOW = "low"
    HIGH = "high"


class AnyLevel(enum.Enum):
    LOW = "low"

    @classmethod
    def _missing_(cls, _value):
        return cls.LOW


ATOMS = [None, True, 1, 1.0, 2.5, "1", "low", "2027-01-04", [], ["ann"], [1], {}, {"reason": "no"}]
VALUES = [*ATOMS, *({key: atom} for atom in [*ATOMS, {"by": "1"}, [{"by": None}]] for key in ("by", "who"))]
VALUES += [[value] for value in VALUES]


def assert_refuses_only_what_the_codec_does(annotation, *, refuses):
    data = encode_event_type(annotation, with_choices=True)
    shape = msgspec.msgpack.decode(data, type=EventType).shape if data else None
    refused = [value for value in VALUES if shape and find_misfit(shape, value, "value")]

    assert [value for value in refused if codec_of(annotation).fits(value)] == [], annotation
    assert bool(refused) == refuses, annotation


def test_a_shape_refuses_nothing_that_a_wait_would_take():
    scalars = [int, float, bool, str, int | None, Literal["low", 1], Level, Annotated[int, msgspec.Meta(gt=0)]]
    containers = [list[int], set[str], tuple[str], dict[str, int], list[Approval]]
    for annotation in [*scalars, *containers, Approval, Approval | Rejection, Tree, Renamed, Row, Form, LooseForm]:
        assert_refuses_only_what_the_codec_does(annotation, refuses=True)
    for annotation in [AnyLevel, Sequence[str], date, int | Any, Literal[2**70], TypeVar("T", bound=int)]:
        assert_refuses_only_what_the_codec_does(annotation, refuses=False)


def test_a_shape_takes_a_boolean_for_a_number_exactly_where_a_wait_does():
    def in_dataclass(annotation):
        return make_dataclass("Holder", [("by", annotation)])

    cases = [(Form, {"by": True}), (Renamed, {"by": True}), (in_dataclass(Form), {"by": {"by": True}})]
    for number in (int, float, int | None, int | bool):
        cases += [
            (number, True),
            (list[number], [True]),
            (in_dataclass(number), {"by": True}),
            (in_dataclass(list[number]), {"by": [True]}),
            (list[in_dataclass(number)], [{"by": True}]),
            (in_dataclass(number) | None, {"by": True}),
        ]

    for annotation, value in cases:
        shape = msgspec.msgpack.decode(encode_event_type(annotation, with_choices=True), type=EventType).shape
        assert (not find_misfit(shape, value, "value")) == codec_of(annotation).fits(value), (annotation, shape)


def test_a_shape_leaves_conversions_and_validators_to_pydantic():
    pydantic = pytest.importorskip("pydantic")

    def model(annotation, default=..., **options):
        return pydantic.create_model("Model", by=(annotation, default), **options)

    class Wrapping(pydantic.BaseModel):
        by: str

        @pydantic.model_validator(mode="before")
        @classmethod
        def wrap(cls, data):
            return {"by": str(data)}

    class Filling(pydantic.BaseModel):
        by: str

        def __init__(self, **data):
            super().__init__(by="ann")

    for annotation in [
        *map(model, [int, bool, str, date, Level, Approval, list[int], int | None, int | str, Literal["low"]]),
        model(model(int)),
        model(Wrapping),
        model(Annotated[str, pydantic.BeforeValidator(str)]),
        model(str, "ann"),
        model(str, pydantic.Field(alias="who")),
        model(str, __config__=pydantic.ConfigDict(coerce_numbers_to_str=True)),
        model(int) | model(list[str]),
        list[model(int)],
        make_dataclass("Outer", [("by", model(int))]),
    ]:
        assert_refuses_only_what_the_codec_does(annotation, refuses=True)
    for annotation in [
        Wrapping,
        Filling,
        pydantic.RootModel[int],
        pydantic.dataclasses.dataclass(make_dataclass("Lax", [("by", int)])),
        Annotated[model(str), pydantic.BeforeValidator(lambda data: {"by": "ann"})],
    ]:
        assert_refuses_only_what_the_codec_does(annotation, refuses=False)


def unknown_field_in(annotation, value) -> str:
    """Return the misfit of a value that the wait itself would take."""
    assert codec_of(annotation).fits(value), (annotation, value)
    shape = msgspec.msgpack.decode(encode_event_type(annotation, with_choices=True), type=EventType).shape
    assert not find_misfit(shape, value, "value")
    return find_misfit(shape, value, "value", refuses_unknown_fields=True)


class Tagged(msgspec.Struct, tag=True):
    by: str


@pytest.mark.parametrize(
    ("annotation", "known"),
    [
        (Approval, {"by": "ann", "level": "high"}),
        (Rejection | None, {"reason": "no"}),
        (Renamed, {"by": 1}),
        (Tagged, {"type": "Tagged", "by": "ann"}),
        (Form, {"by": 1.5}),
        (make_dataclass("Empty", []), {}),
    ],
)
def test_a_type_with_fixed_fields_knows_no_others_at_any_level(annotation, known):
    holder = make_dataclass("Holder", [("inner", annotation)])
    slip = known | {"amuont": 5}

    assert not unknown_field_in(annotation, known)
    assert 'value has the unknown field "amuont"' in unknown_field_in(annotation, slip)
    assert 'value[1] has the unknown field "amuont"' in unknown_field_in(list[annotation], [known, slip])
    assert 'value.inner has the unknown field "amuont"' in unknown_field_in(holder, {"inner": slip})


def test_the_fields_of_a_value_have_to_be_those_of_one_member_of_a_union():
    assert not unknown_field_in(Approval | Rejection, {"reason": "no"})
    assert "unknown field" in unknown_field_in(Approval | Rejection, {"by": "ann", "reason": "no"})


def test_no_field_is_unknown_to_a_type_that_is_open_or_was_recorded_without_its_fields():
    wide = make_dataclass("Wide", [(f"field_{number}", int, 0) for number in range(200)])

    class Extra(typing_extensions.TypedDict, extra_items=int):
        by: str

    for annotation in (dict[str, Any], Approval | dict[str, Any], Extra, wide):
        assert not unknown_field_in(annotation, {"by": "ann", "field_7": 5}), annotation

    of_earlier_version = Shape("Approval", ("dict",), fields={"by": Shape()})
    assert not find_misfit(of_earlier_version, {"by": "ann", "who": 5}, "value", refuses_unknown_fields=True)


def test_the_aliases_of_a_pydantic_model_count_as_its_fields():
    pydantic = pytest.importorskip("pydantic")

    class Aliased(pydantic.BaseModel):
        user_id: int = pydantic.Field(0, alias="userId")
        city: str = pydantic.Field("", validation_alias=pydantic.AliasPath("address", "city"))
        note: str = pydantic.Field("", validation_alias=pydantic.AliasChoices("text", pydantic.AliasPath("notes", 0)))

    class Open(Aliased, extra="allow"):
        pass

    class Converting(Aliased):
        @pydantic.model_validator(mode="before")
        @classmethod
        def rename(cls, data):
            return {"userId": data["user"]}

    for value in ({"user_id": 1}, {"userId": 1}, {"address": {"city": "Graz"}}, {"text": "a"}, {"notes": ["a"]}):
        assert not unknown_field_in(Aliased, value), value
    assert unknown_field_in(Aliased, {"user": 1}) == 'value has the unknown field "user"'
    assert not unknown_field_in(Open, {"user": 1})
    assert not unknown_field_in(Converting, {"user": 1})


def test_the_computed_fields_in_the_dump_of_a_pydantic_model_are_known():
    pydantic = pytest.importorskip("pydantic")

    class Refund(pydantic.BaseModel):
        cents: int

        @pydantic.computed_field
        def euros(self) -> float:
            return self.cents / 100

    assert not unknown_field_in(Refund, Refund(cents=5).model_dump())


def test_a_large_type_is_recorded_without_its_fields():
    wide = make_dataclass("Wide", [(f"field_{number}", int) for number in range(200)])
    assert len(encode_event_type(wide, with_choices=True)) < 200


def start(app, sandbox, kinds, **options):
    @app.task(name="order", durable=True, shared=False, **options)
    def order():
        durable.wait_for_any(kinds)
        return durable.wait_for("approval", str)

    result = order.delay()
    sandbox.advance(1)
    return result


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (None, "value must be Approval, not null"),
        ({"who": "secret"}, 'value needs the field "by"'),
        ({"by": 7}, "value.by must be str, not an integer"),
        ({"by": "ann", "level": "secret"}, 'value.level must be one of "high" | "low"'),
    ],
)
def test_a_refusal_names_the_field_and_sends_nothing(app, sandbox, value, reason):
    result = start(app, sandbox, {"approval": Approval, "other": object})
    with pytest.raises(InvalidArgument, match="--force") as refusal:
        app.operations.tasks.notify(result.id, "approval", value)

    assert reason in str(refusal.value)
    assert "secret" not in str(refusal.value)
    journal = app.operations.tasks.journal(result.id)
    assert journal.events == []
    assert journal.event_types == {"approval": 'Approval {by: str, level?: "high" | "low"}'}
    assert result.notify("approval", value, force=True)


def by_result(result, *args, **options):
    return result.notify(*args, **options)


def by_id(result, *args, **options):
    return result.app.AsyncResult(result.id).notify(*args, **options)


def on_a_loop(result, *args, **options):
    return asyncio.run(result.anotify(*args, **options))


def in_a_batch(result, *args, **options):
    with result.app.batch():
        return result.notify(*args, **options)


def as_an_operator(result, *args, **options):
    return result.app.operations.tasks.notify(result.id, *args, **options)


IN_EACH_WAY = pytest.mark.parametrize("notify", [by_result, by_id, on_a_loop, in_a_batch, as_an_operator])


@IN_EACH_WAY
def test_a_refused_value_leaves_its_key_to_the_corrected_one(app, sandbox, notify):
    result = start(app, sandbox, {"is_paid": bool})
    with pytest.raises(ValueError, match=r"waits for 'is_paid' as bool.*value must be bool.*force=True"):
        notify(result, "is_paid", "true", key="click")
    assert app.operations.tasks.journal(result.id).events == []

    assert notify(result, "is_paid", True, key="click")
    assert notify(result, "approval", "bob")
    assert result.get(timeout=10) == "bob"


@IN_EACH_WAY
def test_a_forced_value_reaches_a_wait_whose_type_a_deploy_has_changed(app, sandbox, notify):
    kinds = {"is_paid": bool}
    result = start(app, sandbox, kinds)
    kinds["is_paid"] = str

    assert notify(result, "is_paid", "by card", force=True)
    assert notify(result, "approval", "bob")
    assert result.get(timeout=10) == "bob"


def test_the_result_of_a_chain_checks_the_value_for_its_durable_task(app, sandbox):
    @app.task(durable=True, shared=False)
    def order():
        return durable.wait_for("approval", bool)

    @app.task(shared=False)
    def report(is_approved):
        return is_approved

    result = (order.s() | report.s()).delay()
    sandbox.advance(1)
    with pytest.raises(ValueError, match="value must be bool"):
        result.notify("approval", "true")


def test_only_a_new_event_for_the_current_wait_is_checked(app, sandbox):
    notify = app.operations.tasks.notify
    result = start(app, sandbox, {"approval": Approval})
    assert notify(result.id, "later", 7)
    assert notify(result.id, "approval", Approval("ann"), key="click")
    sandbox.advance(1)

    assert not notify(result.id, "approval", Approval("ann"), key="click")
    assert notify(result.id, "approval", "bob")
    assert result.get(timeout=10) == "bob"


def test_an_event_for_the_wait_after_one_that_is_over_is_not_checked(app, sandbox):
    result = start(app, sandbox, {"approval": Approval})
    assert app.operations.tasks.notify(result.id, "approval", {"by": "ann"})
    assert app.operations.tasks.notify(result.id, "approval", "bob")
    assert result.get(timeout=10) == "bob"


def test_a_pickled_value_is_not_checked(app):
    app.conf.update(result_serializer="pickle", accept_content=["json", "pickle"])
    with Sandbox(app) as sandbox:
        result = start(app, sandbox, {"first": int})
        assert app.operations.tasks.notify(result.id, "first", "text")
        result.notify("approval", "bob")
        assert result.get(timeout=10) == "bob"


def test_an_encrypted_task_records_its_type_without_the_choices(app):
    app.conf.encryption_keys = [base64.urlsafe_b64encode(b"k" * 32).decode()]
    app.conf.accept_content = ["json", "encrypted"]
    with Sandbox(app) as sandbox:
        result = start(app, sandbox, {"approval": Approval}, serializer="encrypted")
        assert app.operations.tasks.journal(result.id).event_types == {
            "approval": "Approval {by: str, level?: Literal}"
        }
        with pytest.raises(InvalidArgument, match='needs the field "by"'):
            app.operations.tasks.notify(result.id, "approval", {})


def test_an_event_is_forced_after_a_deploy_that_has_changed_the_type(app, sandbox):
    kinds = {"answer": Rejection}
    result = start(app, sandbox, kinds)
    kinds["answer"] = Approval

    with pytest.raises(InvalidArgument, match='needs the field "reason"'):
        app.operations.tasks.notify(result.id, "answer", {"by": "ann"})
    assert app.operations.tasks.notify(result.id, "answer", {"by": "ann"}, force=True)
    result.notify("approval", "bob")
    assert result.get(timeout=10) == "bob"
