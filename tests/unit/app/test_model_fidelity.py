"""A model arrives equal or is refused, wherever it is passed; under pickle, annotations change nothing."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Any
from zoneinfo import ZoneInfo

import msgspec
import pytest

from celeriac import chord
from celeriac._core.wire.serialization.models import by_name_option
from celeriac._core.wire.serialization.serializers import JSON
from celeriac.exceptions import EncodeError

if TYPE_CHECKING:
    from decimal import Decimal as OnlyForCheckers

pydantic = pytest.importorskip("pydantic")
BaseModel, Field = pydantic.BaseModel, pydantic.Field


@dataclass
class Invoice:
    net: int


@dataclass
class TaxedInvoice(Invoice):
    tax: int = 19


@dataclass
class Draft(Invoice):
    """Differs from its base only in its class."""


@dataclass
class Folder:
    invoices: dict[int, Invoice]
    anything: Any = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class Priced:
    price: OnlyForCheckers
    invoice: Invoice
    parts: list[Priced] = field(default_factory=list)


@dataclass(eq=False)
class Reading:
    value: float
    at: datetime


class Renamed(msgspec.Struct, rename="camel"):
    tracking_code: str


class Login(BaseModel):
    token: pydantic.SecretStr


class OpenLogin(Login):
    @pydantic.field_serializer("token")
    def reveal(self, token):
        return token.get_secret_value()


class Aliased(BaseModel):
    read: int = Field(0, validation_alias="in")
    written: int = Field(0, serialization_alias="out")
    both: int = Field(0, validation_alias=pydantic.AliasChoices("a", "b"), serialization_alias="c")


@pydantic.dataclasses.dataclass
class AliasedDataclass:
    count: int = Field(0, alias="n")


class Pathed(BaseModel):
    first: int = Field(0, validation_alias=pydantic.AliasPath("numbers", 0))


class Holder(BaseModel):
    items: dict[str, list[Aliased]]


class Computed(BaseModel, extra="forbid"):
    side: int

    @pydantic.computed_field
    def area(self) -> int:
        return self.side**2


class Excluded(BaseModel):
    hidden: int = Field(0, exclude=True)


class Rounded(BaseModel):
    amount: float

    @pydantic.field_serializer("amount")
    def rounded(self, amount):
        return round(amount)


class Doubled(BaseModel):
    count: int

    @pydantic.field_validator("count")
    @classmethod
    def doubled(cls, count):
        return 2 * count


class Loose(BaseModel):
    anything: Any = None
    _note: str = ""


def with_note() -> Loose:
    model = Loose()
    model._note = "private"
    return model


ALIASED = Aliased(**{"in": 1, "written": 2, "b": 3})
REPEATED_HOUR = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Vienna"))

EQUAL = {
    "secret with a serializer": (OpenLogin, OpenLogin(token="sesame")),
    "aliases": (Aliased, ALIASED),
    "nested aliases": (Holder, Holder(items={"x": [ALIASED]})),
    "aliases of a pydantic dataclass": (AliasedDataclass, AliasedDataclass(n=4)),
    "computed field": (Computed, Computed(side=3)),
    "excluded field at its default": (Excluded, Excluded()),
    "integer keys": (Folder, Folder({7: Invoice(1)})),
    "renamed struct": (Renamed, Renamed("x")),
    "field for type checkers only": (Priced, Priced(Decimal(1), Invoice(1), [Priced(Decimal(2), Invoice(2))])),
    "list of those": (list[Priced] | None, [Priced(Decimal(1), Invoice(1))]),
}
CHANGED = {
    "secret": (Login, Login(token="sesame")),
    "excluded field": (Excluded, Excluded(hidden=1)),
    "lossy serializer": (Rounded, Rounded(amount=1.5)),
    "validator that changes its own output": (Doubled, Doubled(count=1)),
    "type lost in an untyped field": (Loose, Loose(anything=Decimal(1))),
    "private attribute": (Loose, with_note()),
    "subclass": (Invoice, TaxedInvoice(100)),
    "subclass without new fields": (Invoice, Draft(100)),
    "subclass in a list": (list[Invoice], [Invoice(1), Draft(2)]),
    "subclass in a field": (Folder, Folder({1: Draft(1)})),
    "field that == ignores": (Folder, Folder({}, Invoice(1))),
    "pydantic subclass": (Login, OpenLogin(token="sesame")),
}
each_changed = pytest.mark.parametrize(("annotation", "value"), CHANGED.values(), ids=CHANGED)


def receiver(app, annotation, **options):
    """Return a task whose last parameter has this annotation, and the list of what it has received."""
    received = []

    def receive(_previous, thing):
        received.append(thing)

    receive.__annotations__ = {"thing": annotation}
    return app.task(name="receive", **options)(receive), received


def sends(app, task, value):
    """Return every way to send `value` to a task of `receiver`."""
    first = app.task(name="first")(lambda *_: None)
    return {
        "delay": lambda: task.delay(None, value),
        "keyword": lambda: task.delay(None, thing=value),
        "by name": lambda: app.send_task(task.name, (None, value)),
        "chain step": (first.s() | task.s(value)).delay,
        "immutable step": (first.s() | task.si(None, value)).delay,
        "chord body": lambda: chord([first.s(), first.s()], task.s(value)).delay(),
        "generated header": lambda: chord(iter([first.s() | task.s(value)]), first.s()).delay(),
        "callback": lambda: first.apply_async(link=task.s(value)),
        "starmap": lambda: task.starmap([(None, value)]).delay(),
    }


@pytest.mark.slow
@pytest.mark.parametrize(("annotation", "value"), EQUAL.values(), ids=EQUAL)
def test_a_model_arrives_equal_however_it_is_sent(app, drain, annotation, value):
    task, received = receiver(app, annotation)
    ways = sends(app, task, value)
    for send in ways.values():
        send()
    drain(app)
    assert received == [value] * len(ways)


reads_by_name = pytest.mark.skipif(not by_name_option(), reason="needs pydantic 2.11")


@reads_by_name
def test_a_field_whose_alias_is_a_path_arrives(app, drain):
    task, received = receiver(app, Pathed)
    task.delay(None, Pathed(numbers=[5]))
    drain(app)
    assert received == [Pathed(numbers=[5])]


@reads_by_name
@pytest.mark.parametrize("option", [False, True])
@pytest.mark.parametrize("annotation", [Aliased, Aliased | None, Aliased | int])
def test_aliased_fields_survive_a_dump_by_name(app, drain, annotation, option):
    def make():
        return ALIASED

    def receive(thing):
        received.append(thing)

    received = []
    make.__annotations__ = {"return": Aliased}
    receive.__annotations__ = {"thing": annotation}
    task = app.task(name="receive", pydantic=option)(receive)
    (app.task(name="make", pydantic=True)(make).s() | task.s()).delay()
    task.delay(ALIASED.model_dump())
    drain(app)
    assert received == [ALIASED, ALIASED]


def test_the_option_pydantic_calls_a_model_validate_that_has_fewer_options(app):
    class Own(BaseModel):
        number: int

        @classmethod
        def model_validate(cls, obj, *, strict=None, context=None):
            return super().model_validate({"number": obj["number"] + 1}, strict=strict, context=context)

    task, received = receiver(app, Own, pydantic=True)
    task.apply((None, {"number": 1}), throw=True)
    assert received == [Own(number=2)]


@each_changed
def test_a_model_that_would_change_is_refused_however_it_is_sent(app, peek, annotation, value):
    task, _ = receiver(app, annotation)
    for send in sends(app, task, value).values():
        with pytest.raises(EncodeError, match="would arrive") as refused:
            send()
        assert "sesame" not in str(refused.value)
    assert peek(app) == []


@each_changed
def test_a_result_that_would_change_fails_its_task(app, drain, annotation, value):
    def produce():
        return value

    produce.__annotations__ = {"return": annotation}
    task = app.task(produce)
    result = task.delay()
    drain(app)
    for ended in (result, task.apply()):
        with pytest.raises(EncodeError, match="would arrive"):
            ended.get(timeout=1)


@pytest.mark.slow
@pytest.mark.parametrize(("annotation", "value"), [*CHANGED.values(), (Invoice, {"net": "x"}), (Invoice, {"net": 1})])
def test_under_pickle_annotations_change_nothing(app, drain, annotation, value):
    app.conf.update(task_serializer="pickle", result_serializer="pickle", accept_content=["pickle"])
    task, received = receiver(app, annotation)
    ways = sends(app, task, value)
    for send in ways.values():
        send()

    def produce():
        return value

    produce.__annotations__ = {"return": annotation}
    result = app.task(produce).delay()
    drain(app)
    assert [*received, result.get(timeout=1)] == [value] * (len(ways) + 1)


def test_the_serializer_of_the_call_decides(app, drain):
    app.conf.accept_content = ["json", "pickle"]
    task, received = receiver(app, Invoice)
    task.apply_async((None, Draft(1)), serializer="pickle")
    drain(app)
    assert received == [Draft(1)]
    with pytest.raises(EncodeError, match="are first embedded in a json message"):
        (task.s(None, Invoice(1)) | task.s(Invoice(1)).set(serializer="pickle")).delay()


def test_a_result_retry_or_replacement_that_would_change_an_argument_fails(app, drain):
    received = []
    produce = app.task(name="produce")(lambda: Draft(1))

    @app.task
    def total(invoice: Invoice):
        received.append(invoice)

    @app.task(bind=True)
    def again(self, invoice: Invoice):
        raise self.retry(args=(Draft(1),), countdown=0)

    @app.task(bind=True)
    def replaced(self):
        return self.replace(total.si(Invoice(1)) | total.si(Draft(1)))

    results = [(produce.s() | total.s()).delay(), again.delay(Invoice(1)), replaced.delay()]
    drain(app)
    for result in results:
        with pytest.raises(Exception, match="invoice would arrive as Invoice, not as Draft"):
            result.get(timeout=1)
    assert received == []


def test_a_masked_secret_is_refused_without_an_annotation_too(app):
    task, _ = receiver(app, Any)
    with pytest.raises(EncodeError, match=r"Login\.token would arrive with another value"):
        task.delay(None, [Login(token="sesame")])


@pytest.mark.parametrize(
    ("annotation", "value", "error", "reason"),
    [
        (Invoice | Draft, Draft(1), EncodeError, "thing would arrive"),
        (int | Computed, "3", TypeError, "does not fit int"),
    ],
)
def test_a_union_that_would_change_the_argument_refuses_it(app, annotation, value, error, reason):
    task, _ = receiver(app, annotation)
    with pytest.raises(error, match=reason):
        task.delay(None, value)


def test_nan_and_the_repeated_hour_count_as_equal(app):
    task, received = receiver(app, Reading)
    task.apply((None, Reading(float("nan"), REPEATED_HOUR)), throw=True)
    assert repr(received[0].value) == "nan"
    assert received[0].at.isoformat() == "2030-10-27T02:30:00+01:00"


def test_a_subclass_of_a_json_type_is_sent_as_its_base_if_that_is_equal():
    class Moment(datetime):
        pass

    class Coarse(datetime):
        def isoformat(self, *_args):
            return super().isoformat(timespec="seconds")

    class Money(Decimal):
        def __str__(self):
            return "a fortune"

    moment = Moment(2030, 10, 27, 2, 30, fold=1, tzinfo=REPEATED_HOUR.tzinfo)
    at, money = JSON.loads(JSON.dumps([moment, Money("1.50")]))
    assert (at.timestamp(), money) == (moment.timestamp(), Decimal("1.50"))
    with pytest.raises(EncodeError, match=r"\[0\]: object of type Coarse .*cannot hold its value"):
        JSON.dumps([Coarse(2030, 1, 2, 3, 4, 5, 6)])
