"""Models as arguments and results: checked at the call, plain on the way, made again where they are wanted."""

# ruff: noqa: UP045 - both spellings of a union are what users write

from __future__ import annotations

import sys
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime, timezone
from decimal import Decimal
from functools import wraps
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, NewType, Optional, TypedDict, TypeVar, Union

import msgspec
import pytest

from celeriac import Celeriac, chain
from celeriac._core.wire.protocol2 import decode_request
from celeriac._core.wire.serialization.serializers import SERIALIZERS
from celeriac.adapters.memory.store import discard_memory_store
from celeriac.exceptions import EncodeError

if TYPE_CHECKING:
    from collections import OrderedDict as OnlyForCheckers

pydantic = pytest.importorskip("pydantic")
extensions = pytest.importorskip("typing_extensions")

T = TypeVar("T")


@dataclass
class Line:
    what: str
    count: int = 1
    price: Decimal = Decimal("1.10")


@dataclass
class Order:
    id: int
    at: datetime
    lines: list[Line] = field(default_factory=list)


class Parcel(msgspec.Struct, rename="camel"):
    tracking_code: str
    order: Order


class Address(pydantic.BaseModel):
    city: str
    zip_code: int = pydantic.Field(alias="zip")


class Strict(pydantic.BaseModel, strict=True):
    at: datetime


@dataclass
class Box(Generic[T]):
    inside: T


class Shipment(TypedDict):
    order: Order
    parts: list[Shipment]


class Numbered(NamedTuple):
    number: int
    order: Order


AT = datetime(2030, 1, 2, 3, 4, tzinfo=timezone.utc)
ORDER = Order(7, AT, [Line("pen", 2)])
PARCEL = Parcel("x1", ORDER)
HOME = Address(city="Wien", zip=1010)


@pytest.fixture
def app():
    with Celeriac("models", broker="memory://models", set_as_current=False) as made:
        yield made
    discard_memory_store("models")


def sent(app):
    """What lies in the queue, decoded."""
    taken = app._celeriac.producer.broker().take(["celery"], 10, 0)
    return [decode_request(one.message) for one in taken]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("note", "value"),
    [
        (Order, ORDER),
        (Parcel, PARCEL),
        (Address, HOME),
        (Strict, Strict(at=AT)),
        (Optional[Order], ORDER),
        (Optional[Order], None),
        ("Order | None", ORDER),
        (list[Address], [HOME, HOME]),
        (dict[str, Parcel], {"a": PARCEL}),
        (Box[int], Box(3)),
        (Union[int, Address], HOME),
        (Union[int, Address], 3),
        (NewType("Paid", Order), ORDER),
        (Shipment, {"order": ORDER, "parts": [{"order": ORDER, "parts": []}]}),
        (Shipment, {"order": ORDER, "parts": [], "undeclared": 1}),
        (TypedDict("Delivery", {"to": Address}), {"to": HOME}),
        (Numbered, Numbered(1, ORDER)),
        (Iterable[Order], [ORDER]),
        (Iterable[Address], [HOME]),
        (list[extensions.TypeAliasType("Sale", Order)], [ORDER]),
        (list[NewType("Verified", Address)], [HOME]),
        (extensions.TypeAliasType("Orders", list[Order]), [ORDER]),
        (extensions.TypeAliasType("Many", list[T], type_params=(T,))[Address], [HOME]),
    ],
    ids=str,
)
@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_a_model_goes_as_plain_data_and_arrives_as_itself(app, note, value, serializer):
    seen = []

    def keep(thing, *, again=None):
        seen.extend([thing, again])
        return thing

    keep.__annotations__ = {"thing": note, "again": note, "return": note}
    app.conf.accept_content = ["json", "pickle"]
    result = app.task(keep).apply((value,), {"again": value}, serializer=serializer)
    assert result.get() == value
    assert seen == [value, value]
    assert type(seen[0]) is type(value)


def test_a_wrong_field_is_an_error_at_the_call_that_names_it(app):
    @app.task
    def ship(order: Order, home: Address, *lines: Line, **parcels: Parcel) -> None: ...

    wrong_line = Order(7, AT, [Line("pen", "two")])  # type: ignore[arg-type]
    with pytest.raises(TypeError, match=r"ship: argument order: Expected `int`, got `str` - at `\$.lines\[0\].count`"):
        ship.delay(wrong_line, HOME)
    with pytest.raises(TypeError, match=r"argument home: zip: Input should be a valid integer"):
        ship.delay(ORDER, {"city": "Wien", "zip": "none"})
    with pytest.raises(TypeError, match=r"argument home: .*Field required"):
        ship.delay(ORDER, home={"zip": 1010})
    with pytest.raises(TypeError, match=r"argument lines: .*missing required field `what`"):
        ship.delay(ORDER, HOME, {})
    with pytest.raises(TypeError, match=r"argument last: .*`trackingCode`"):
        ship.delay(ORDER, HOME, last={"order": {"id": 1, "at": AT}})
    with pytest.raises(EncodeError, match=r"argument order: .*object"):
        ship.delay(Order(7, AT, [object()]), HOME)  # type: ignore[list-item]
    assert sent(app) == []
    ship.delay(ORDER, HOME, Line("ink"), last=PARCEL)
    (fields,) = sent(app)
    assert fields.args[0]["lines"] == [{"what": "pen", "count": 2, "price": Decimal("1.10")}]
    assert fields.args[1] == {"city": "Wien", "zip": 1010}
    assert fields.kwargs["last"]["trackingCode"] == "x1"


def test_plain_data_is_accepted_for_a_model_argument(app):
    @app.task
    def total(order: Order) -> int:
        return order.id + order.lines[0].count

    assert total.apply([{"id": 1, "at": "2030-01-02T03:04:00Z", "lines": [{"what": "pen", "count": 2}]}]).get() == 3


def test_an_invalid_model_argument_fails_the_task_and_names_the_field(app):
    @app.task
    def total(order: Order) -> int:
        return order.id

    app.task(name="first")(lambda: {"id": "seven"})
    ended = chain(app.signature("first"), total.s()).apply()
    with pytest.raises(TypeError, match=r"argument order: Expected `int`, got `str` - at `\$.id`"):
        ended.get()


def test_models_travel_inside_workflows_and_callbacks(app):
    @app.task
    def pack(order: Order) -> Parcel:
        return Parcel("x2", order)

    @app.task
    def address(parcel: Parcel, home: Address) -> str:
        return f"{parcel.tracking_code} for {parcel.order.id} to {home.city}"

    assert chain(pack.s(ORDER), address.s(HOME)).apply().get() == "x2 for 7 to Wien"


def test_a_task_that_takes_itself_gets_models_behind_it(app):
    @app.task(bind=True)
    def ship(self, order: Order, note: str = "") -> list[Order]:
        return [order, Order(self.request.retries, order.at)]

    assert ship.apply((ORDER,)).get() == [ORDER, Order(0, AT)]


async def _later(order: Order) -> Order:
    return order


def test_coroutine_tasks_take_and_return_models(app):
    assert app.task(_later).apply((ORDER,)).get() == ORDER


def test_a_result_is_plain_data_when_the_task_is_unknown_to_the_client(app):
    @app.task(name="known")
    def known(order: Order) -> Order:
        return order

    result = known.apply((ORDER,))
    assert result.get() == result.result == ORDER
    result._name = None
    assert (
        result.get()
        == result.result
        == {"id": 7, "at": AT, "lines": [{"what": "pen", "count": 2, "price": Decimal("1.10")}]}
    )


def test_a_result_that_does_not_fit_its_annotation_stays_what_it_is(app):
    @app.task
    def sloppy() -> Order:
        return {"error": "none there"}  # type: ignore[return-value]

    assert sloppy.apply().get() == {"error": "none there"}


def test_annotations_that_only_type_checkers_know_are_passed_over(app):
    @app.task
    def partly(thing: OnlyForCheckers, order: Order) -> Any:
        return [thing, order.id]

    assert partly.apply(({}, ORDER)).get() == [{}, 7]


def test_a_task_without_models_is_called_without_a_wrapper(app):
    @app.task
    def plain(x: int, when: datetime, names: list[str], what: dict[str, Any] | None = None) -> str:
        return "done"

    assert plain._celeriac.resolved().models is None
    body = plain.run
    assert plain.apply((1, AT, [])).get() == "done"
    assert plain._celeriac._body == body, "nothing stands between the worker and the function"


@pytest.mark.parametrize("name", ["json", "msgpack", "yaml"])
def test_serializers_write_models_as_mappings(name):
    serializer = SERIALIZERS[name]
    assert serializer.loads(serializer.dumps([HOME, Box("x")])) == [{"city": "Wien", "zip": 1010}, {"inside": "x"}]


# ---------------------------------------------------------------- pydantic=True, as Celery has it


def test_the_option_pydantic_validates_at_the_run_and_dumps_the_result(app):
    seen = []

    @app.task(pydantic=True, pydantic_dump_kwargs={"exclude": {"city"}})
    def move(home: Address, to: Optional[Address] = None) -> Optional[Address]:
        seen.append((home, to))
        return to

    assert move.apply(({"city": "Wien", "zip": 1010}, HOME)).get() == {"zip_code": 1010}
    assert move.apply((HOME,)).get() is None
    assert seen == [(HOME, HOME), (HOME, None)]
    assert move({"city": "Wien", "zip": 1010}, to=HOME) == {"zip_code": 1010}, "a plain call, too"
    move.delay({"city": "Wien"})
    assert len(sent(app)) == 1, "the worker validates, not the call"
    with pytest.raises(pydantic.ValidationError, match="zip"):
        move.apply(({"city": "Wien"},), throw=True)


def test_the_option_pydantic_hands_strictness_and_context_on(app):
    contexts = []

    class Seen(pydantic.BaseModel):
        number: int

        @pydantic.model_validator(mode="before")
        @classmethod
        def look(cls, data, info):
            contexts.append(info.context)
            return data

    def take(thing):
        return thing.number

    take.__annotations__ = {"thing": Seen}
    loose = app.task(name="loose", pydantic=True, pydantic_context={"own": 1})(take)
    strict = app.task(name="strict", pydantic=True, pydantic_strict=True)(take)
    assert loose.apply(({"number": "3"},)).get() == 3
    assert contexts == [{"own": 1, "celery_app": app, "celery_task_name": "loose"}]
    with pytest.raises(pydantic.ValidationError, match="valid integer"):
        strict.apply(({"number": "3"},), throw=True)


def test_the_option_pydantic_works_for_coroutines(app):
    async def home(address: Address) -> Address:
        return address

    task = app.task(name="later", pydantic=True)(home)
    assert task.apply((HOME,)).get() == {"city": "Wien", "zip_code": 1010}


def test_a_dataclass_may_hold_a_pydantic_model(app):
    @app.task
    def ship(box: Box[Address]) -> bool:
        return box == Box(HOME)

    assert ship.apply([Box(HOME)]).get()
    with pytest.raises(TypeError, match="argument box: zip: Field required"):
        ship.delay({"inside": {"city": "Wien"}})


def test_a_keyword_may_have_the_name_of_a_positional_only_parameter(app):
    @app.task
    def ship(home, /, **places: Address) -> bool:
        return home == "Wien" and places == {"home": HOME}

    assert ship.apply(["Wien"], {"home": HOME}).get()


@pytest.mark.parametrize(("args", "kwargs"), [((ORDER, "fast"), {}), (({"id": 7},), {"note": "fast"})])
def test_a_model_is_not_sent_in_a_position_that_a_decorator_shifts(app, args, kwargs):
    def ship(session, order: Order, note):
        return session, order, note

    def bill(order: Order, session):
        return session, order

    first = app.task(typing=False)(wraps(ship)(lambda *args, **kwargs: ship("session", *args, **kwargs)))
    last = app.task(typing=False)(wraps(bill)(lambda *args: bill(*args, "session")))
    with pytest.raises(TypeError, match="pass the arguments by keyword"):
        first.delay(*args, **kwargs)
    first.delay(order=ORDER, note="fast")
    first.serializer = "pickle"
    first.delay(*args, **kwargs)
    last.delay(ORDER)


@pytest.mark.skipif(sys.version_info < (3, 12), reason="Python has no type statement")
@pytest.mark.parametrize("aliased", ["list[OnlyForCheckers]", "int | Line | list[Lazy]"])
def test_an_alias_that_is_unresolved_or_recursive_accepts_plain_data(app, aliased):
    scope = {"Line": Line}
    exec(f"type Lazy = {aliased}", scope)

    def echo(thing):
        return thing

    echo.__annotations__ = {"thing": scope["Lazy"]}
    assert app.task(echo).apply(([1],)).get() == [1]
