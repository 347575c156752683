"""A loop around a step must not repeat a lost request with a new idempotency key."""

import http.client
import urllib.error
from contextlib import suppress
from functools import partial

import httpx
import pytest

from celeriac import durable
from celeriac._features.durable.rules import admission as admission_rules
from celeriac.exceptions import SoftTimeLimitExceeded

REFUSAL = "with a new idempotency key"


class PaymentError(Exception):
    pass


class Provider:
    """Fails the first request, and notes the key of each."""

    def __init__(self, error=None):
        self.errors = [error or ConnectionResetError()]
        self.keys = []

    def charge(self, _what=None, key=None):
        self.keys.append(key or durable.key())
        if self.errors:
            raise self.errors.pop()


class Customer:
    def __init__(self, provider):
        self.provider = provider

    def charge(self, cents):
        self.provider.charge(cents)


def wrapped(cause):
    error = PaymentError()
    error.__cause__ = cause
    return error


def start_loop(app, sandbox, attempt, pause_s=1):
    @app.task(durable=True, name="pay")
    def pay():
        for number in range(2):
            with suppress(Exception):
                return attempt(number)
            if pause_s:
                durable.sleep("pause", pause_s)
        return None

    result = pay.delay()
    sandbox.advance(pause_s + 1)
    return result


@pytest.mark.parametrize(
    "error",
    [
        ConnectionResetError(),
        TimeoutError(),
        SoftTimeLimitExceeded(),
        http.client.RemoteDisconnected("closed"),
        httpx.ReadError("closed"),
        urllib.error.URLError(TimeoutError()),
        wrapped(ConnectionResetError()),
    ],
    ids=repr,
)
@pytest.mark.parametrize("pause_s", [0, 14 * 60])
def test_a_repeat_after_a_lost_answer_is_refused(app, sandbox, error, pause_s):
    provider = Provider(error)
    result = start_loop(app, sandbox, lambda _: durable.step("charge", provider.charge), pause_s)

    assert (result.state, len(provider.keys)) == ("FAILURE", 1)
    assert REFUSAL in str(result.result)


@pytest.mark.parametrize("form", ["inside", "argument", "closure", "partial", "call"])
def test_that_holds_however_the_step_gets_its_key_and_the_advised_retry_keeps_the_key(app, sandbox, form):
    provider = Provider()
    charge = app.task(name="charge")(lambda key: provider.charge(30, key))

    def attempt(_):
        if form == "inside":
            return durable.step("charge", provider.charge, 30)
        key = durable.key("charge")
        if form == "call":
            return durable.call("charge", charge.s(key))
        if form == "argument":
            return durable.step("charge", provider.charge, 30, key=key)
        return durable.step(
            "charge", partial(provider.charge, 30, key) if form == "partial" else lambda: provider.charge(30, key)
        )

    result = start_loop(app, sandbox, attempt)
    assert "`celeriac retry ID --from 'charge'`" in str(result.result)

    # A retry in bulk, long after the error, is no way around the refusal.
    sandbox.advance("1 hour")
    assert app.operations.failures.retry(result.id).count == 1
    sandbox.drain()
    assert (app.AsyncResult(result.id).state, len(provider.keys)) == ("FAILURE", 1)

    app.operations.durable.retry(result.id, from_step="charge")
    sandbox.drain()
    assert (app.AsyncResult(result.id).state, provider.keys) == ("SUCCESS", [provider.keys[0]] * 2)


def test_no_retry_from_the_step_is_advised_once_its_block_has_been_left(app, sandbox):
    provider = Provider()
    refund = app.task(name="refund")(lambda: None)

    def attempt(_):
        with durable.undo("charge", refund.s()), suppress(ConnectionError):
            return durable.step("charge", provider.charge)
        raise PaymentError

    result = start_loop(app, sandbox, attempt)
    assert "settle this task by hand" in str(result.result)
    assert "--from" not in str(result.result)


def test_a_plain_retry_keeps_the_key_if_nothing_has_followed_the_error(app, sandbox):
    provider = Provider()
    result = start_loop(app, sandbox, lambda _: durable.step("charge", provider.charge, 30, durable.key("charge")), 0)
    assert "`celeriac retry ID`" in str(result.result)

    assert app.operations.failures.retry(result.id).count == 1
    sandbox.drain()
    assert (app.AsyncResult(result.id).state, provider.keys) == ("SUCCESS", [provider.keys[0]] * 2)


@pytest.mark.parametrize(
    "difference", ["argument", "object", "method", "closure", "changed list", "refusal", "time", "undo"]
)
def test_a_new_effect_gets_a_new_key(app, sandbox, difference):
    provider = Provider(PaymentError() if difference == "refusal" else None)
    refund = app.task(name="refund")(lambda: None)
    customers = [Customer(provider), Customer(provider)]
    basket = []

    def attempt(number):
        basket[:] = [number]
        works = {
            "argument": (provider.charge, number),
            "object": (provider.charge, customers[number]),
            "method": (customers[number].charge, 30),
            "closure": (lambda: provider.charge(number),),
            "changed list": (provider.charge, basket),
        }
        if difference == "undo":
            with durable.undo("charge", refund.s()):
                return durable.step("charge", provider.charge)
        return durable.step("charge", *works.get(difference, (provider.charge,)))

    result = start_loop(app, sandbox, attempt, 15 * 60 if difference == "time" else 1)
    assert (result.state, len(set(provider.keys))) == ("SUCCESS", 2)


def test_a_task_that_began_before_the_rule_ends_as_it_would_have(app, sandbox, monkeypatch):
    provider = Provider()

    @app.task(durable=True)
    def pay():
        durable.wait_for("go")
        for _ in range(2):
            with suppress(ConnectionError):
                durable.step("charge", provider.charge)

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(admission_rules, "CHECKS", 0)
        result = pay.delay()
        sandbox.drain()
    result.notify("go")
    sandbox.drain()

    assert (result.state, len(set(provider.keys))) == ("SUCCESS", 2)
