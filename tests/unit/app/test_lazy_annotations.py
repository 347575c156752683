"""From Python 3.14 on, an unquoted annotation may name something that only type checkers import.

This module must not import `annotations` from `__future__`, which would turn them all into strings.
"""

# ruff: noqa: TC004, PLW0108 - that is what is tested

import functools
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from decimal import Decimal

pytestmark = pytest.mark.skipif(
    sys.version_info < (3, 14), reason="annotations are evaluated lazily from Python 3.14 on"
)


@dataclass
class Order:
    count: int


def test_a_call_is_checked_against_the_signature(app):
    @app.task
    def price(amount: Decimal, *, factor: Decimal = 2) -> Decimal:
        return amount * factor

    assert price.apply((2,), {"factor": 3}).get() == 6
    price.delay(2, factor=3)
    with pytest.raises(TypeError, match="missing a required argument: 'amount'"):
        price.delay()


def test_an_errback_is_called(app, drain):
    called = []

    @app.task
    def failed(request: Decimal, exc: Decimal, traceback: Decimal):
        called.append(type(exc))

    app.task(name="divide")(lambda: 1 / 0).apply_async(link_error=failed.s())
    drain(app)
    assert called == [ZeroDivisionError]


def test_the_other_annotations_are_resolved(app):
    def logged(function):
        return functools.wraps(function)(lambda *args: function(*args))

    @app.task
    @logged
    def larger(order: Order, price: Decimal, _odd: sys.no_such_type = 0) -> list[Order]:
        return [Order(order.count + price)]

    assert larger.apply((Order(1), 2)).get() == [Order(3)]


def test_a_dataclass_may_have_such_a_field(app):
    @dataclass
    class Offer:
        order: Order
        price: Decimal

    @app.task
    def same(offer: Offer, _price: Decimal = 0) -> Offer:
        assert offer == Offer(Order(1), 2)
        return offer

    assert same.apply((Offer(Order(1), 2),)).get() == Offer(Order(1), 2)


def test_the_option_pydantic_validates_the_other_parameters(app):
    pydantic = pytest.importorskip("pydantic")

    class Address(pydantic.BaseModel):
        city: str

    @app.task(pydantic=True)
    def city(address: Address, _price: Decimal):
        return address.city

    assert city.apply(({"city": "Wien"}, 1)).get() == "Wien"
