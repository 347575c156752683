from __future__ import annotations

import ctypes
import sys
import threading
import time
from collections.abc import Iterator

import pytest

from celeriac._core.execution.thread_interrupts import ThreadShield
from celeriac._core.model.runs.shield import InterruptPhase, Shield, shields
from celeriac._core.system.interpreter import IS_PYPY


class BrokenIn(Exception):
    """What breaks in here."""


@pytest.fixture(autouse=True)
def nothing_pending() -> Iterator[None]:
    """An exception that was sent to a thread which ended first leaves CPython 3.11 looking for it for ever, and a
    profiler that is set later in this process never gets past its first call. One that arrives ends that."""
    yield
    if IS_PYPY:
        return
    with pytest.raises(BrokenIn):
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(threading.get_ident()), ctypes.py_object(BrokenIn))
        for _ in range(1000):
            pass


def test_a_deferred_interrupt_is_raised_by_the_outermost_leave():
    shield = Shield()
    shield.enter()
    shield.enter()
    assert shield.interrupt(BrokenIn(), lambda: True, lambda: pytest.fail("sent"))
    shield.leave()
    with pytest.raises(BrokenIn):
        shield.leave()
    assert (shield.inside, shield.pending_interrupt) == (0, None)


def test_an_interrupt_outside_the_shield_is_sent_unless_its_target_is_closed():
    shield, sent = Shield(), []
    assert shield.interrupt(BrokenIn(), lambda: True, lambda: sent.append(1))
    assert sent == [1]
    assert not shield.interrupt(BrokenIn(), lambda: False, lambda: sent.append(2))
    assert (sent, shield.pending_interrupt) == ([1], None)


def test_enter_waits_while_another_thread_is_deciding_to_interrupt():
    shield, order = Shield(), []
    aiming, go = threading.Event(), threading.Event()

    def is_open() -> bool:
        aiming.set()
        go.wait(10)
        order.append("aimed")
        return False

    other = threading.Thread(target=shield.interrupt, args=(BrokenIn(), is_open, lambda: None))
    other.start()
    aiming.wait(10)
    threading.Timer(0.02, go.set).start()
    shield.enter()
    order.append("entered")
    other.join(10)
    assert order == ["aimed", "entered"]
    assert shield.inside == 1


def test_an_interrupt_raised_during_enter_leaves_the_shield_unentered():
    results: list[tuple[int, bool]] = []

    def enter() -> None:
        thread_guard = ThreadShield()
        ready, sent = threading.Event(), threading.Event()

        def send_interrupt() -> None:
            ready.wait(10)
            thread_guard.send_interrupt(TimeoutError(), lambda: True)
            sent.set()

        other = threading.Thread(target=send_interrupt)
        other.start()
        with pytest.raises(TimeoutError):
            ready.set()
            while True:
                thread_guard.enter()
                thread_guard.leave()
        other.join(10)
        results.append((thread_guard.inside, sent.is_set()))

    for _ in range(20):
        enter()
    assert results == [(0, True)] * 20


def test_an_interrupt_that_was_already_raised_does_not_block_enter():
    shield = Shield()
    shield.pending_interrupt = InterruptPhase.SENT
    shield.enter()
    assert (shield.inside, shield.pending_interrupt) == (1, None)


def test_no_interrupt_is_raised_after_the_shield_is_closed():
    outcomes = []

    def work() -> None:
        shield = ThreadShield()
        is_open = [False]

        def send_interrupt() -> None:
            # Once, and only inside the `try`: a second exception could arrive in the handler of the first.
            for _ in range(50):
                time.sleep(0.0001)
                if shield.send_interrupt(BrokenIn(), lambda: is_open[0]):
                    return

        other = threading.Thread(target=send_interrupt)
        other.start()
        try:
            is_open[0] = True
            time.sleep(0.0002)
            is_open[0] = False
            shield.close()
            outcomes.append("whole")
        except BrokenIn:
            is_open[0] = False
            outcomes.append("broken")
        while True:
            try:
                shield.close()
                other.join(10)
                break
            except BrokenIn:  # as a body that was broken into on its way out
                continue
        shield.close()
        for _ in range(1000):
            pass

    for _ in range(30):
        thread = threading.Thread(target=work)
        thread.start()
        thread.join(10)
    assert len(outcomes) == 30


def test_each_thread_has_a_shield_of_its_own():
    seen = []
    thread = threading.Thread(target=lambda: seen.append(shields.mine))
    thread.start()
    thread.join(10)
    assert seen[0] is not shields.mine
    assert shields.mine is shields.mine


def test_a_finalizer_finds_a_shield_while_that_of_its_thread_is_being_made():
    """The collector may run one at any allocation; a profiler stands in for it."""
    seen = []

    def first_use():
        sys.setprofile(lambda frame, event, _: event == "call" and seen.append(hasattr(shields, "mine")))
        try:
            return shields.mine
        finally:
            sys.setprofile(None)

    thread = threading.Thread(target=first_use)
    thread.start()
    thread.join()
    assert set(seen) == {True}
