"""Connecting receivers to a signal and calling them."""

from __future__ import annotations

import asyncio
import gc

import pytest

from celeriac import Celeriac, shared_task
from celeriac._core.runtime import dispatch
from celeriac.signals import Signal


def echo(**named):
    return named


def test_every_form_of_connect_returns_the_function_and_connects_it_once():
    signal = Signal()
    assert signal.connect(echo) is signal.connect()(echo) is signal.connect(weak=False)(echo) is echo
    assert signal.send("s", x=1) == [(echo, {"signal": signal, "sender": "s", "x": 1})]
    assert signal.disconnect(echo)
    assert not signal.disconnect(echo)
    assert not signal.receivers


def test_a_receiver_for_one_sender_is_called_for_no_other():
    signal = Signal()
    with Celeriac("dispatch", broker="memory://") as app:
        proxy = shared_task(name="dispatch.echo")(echo)
        signal.connect(echo, sender=proxy)
        signal.connect(echo, sender="name")
        assert [len(signal.send(each)) for each in (app.tasks["dispatch.echo"], "name", "other", None)] == [1, 1, 0, 0]
        assert signal.has_listeners("name")
        assert not signal.has_listeners("other")


def test_a_dispatch_uid_stands_for_the_receiver():
    signal = Signal()
    signal.connect(lambda **_: 1, weak=False, dispatch_uid="a")
    signal.connect(lambda **_: 2, weak=False, dispatch_uid="a")
    assert [response for _, response in signal.send(None)] == [1]
    assert signal.disconnect(dispatch_uid="a")


@pytest.mark.slow
def test_a_method_is_connected_for_each_instance_while_that_lives():
    class Listener:
        def receive(self, **_):
            return id(self)

    signal, first, second = Signal(), Listener(), Listener()
    signal.connect(first.receive)
    signal.connect(second.receive)
    del first
    gc.collect()
    assert [response for _, response in signal.send(None)] == [id(second)]
    assert len(signal.receivers) == 1


def test_a_receiver_that_raises_is_logged_and_the_next_is_called(caplog):
    signal = Signal(name="paid")
    signal.connect(lambda **_: 1 / 0, weak=False)
    signal.connect(echo)
    assert [type(response) for _, response in signal.send(None)] == [ZeroDivisionError, dict]
    assert "of signal paid raised ZeroDivisionError" in caplog.text


def test_a_receiver_with_retry_is_called_until_it_returns(monkeypatch):
    monkeypatch.setattr(dispatch, "_RETRY_FIRST_S", 0.001)
    signal, divisors = Signal(), [0, 0, 1]
    signal.connect(lambda **_: 1 / divisors.pop(0), retry=True)
    assert signal.send(None)[0][1] == 1


def test_a_receiver_that_could_never_work_is_refused():
    async def coroutine(**_):
        pass

    with pytest.raises(ValueError, match=r"add \*\*kwargs"):
        Signal().connect(lambda sender: None)
    with pytest.raises(ValueError, match="never be awaited"):
        Signal().connect(coroutine)


def test_on_a_loop_too_a_failing_receiver_is_retried_or_logged(monkeypatch, caplog):
    monkeypatch.setattr(dispatch, "_RETRY_FIRST_S", 0.001)
    signal = Signal()
    divisors = [0, 0, 1, 2]
    signal.connect(lambda **_: {}["missing"], weak=False)
    signal.connect(lambda **_: 1 / divisors.pop(0), retry=True)
    asyncio.run(signal.adeliver({"sender": None}, asyncio.to_thread))
    assert divisors == [2]
    assert "raised KeyError('missing')" in caplog.text
