"""A coroutine builds the messages of a call off its event loop, and a function on its own thread."""

import contextvars
import threading

import pytest

from celeriac import durable, group, signals
from celeriac._features.durable import member_messages
from celeriac.exceptions import EncodeError

tenant = contextvars.ContextVar("tenant", default="")


@pytest.fixture
def member(app):
    return app.task(name="member", shared=False)(lambda value: value)


@pytest.fixture
def threads(monkeypatch):
    """The threads on which each part of the work has run."""
    seen = {}

    def watch(name):
        function = getattr(member_messages, name)

        def watched(*args):
            seen.setdefault(name, set()).add(threading.current_thread())
            return function(*args)

        monkeypatch.setattr(member_messages, name, watched)

    for name in ("check_call", "checksum_of_member", "encode_member"):
        watch(name)
    return seen


def test_a_coroutine_builds_its_members_off_the_loop(app, sandbox, member, threads, did):
    @app.task(durable=True)
    async def job():
        did(threading.current_thread())
        return await durable.acall("all", group(member.s(number) for number in range(3)))

    assert job.delay().get() == [0, 1, 2]
    assert [len(each) for each in threads.values()] == [1, 1, 1]
    assert did[0] not in set().union(*threads.values())


def test_a_function_builds_its_members_on_its_own_thread(app, sandbox, member, threads, did):
    @app.task(durable=True)
    def job():
        did(threading.current_thread())
        return durable.call("all", group(member.s(number) for number in range(3)))

    assert job.delay().get() == [0, 1, 2]
    assert [*threads.values()] == 3 * [{did[0]}]


def test_a_publish_receiver_sees_the_context_of_the_coroutine(app, sandbox, member, did):
    @app.task(durable=True)
    async def job():
        tenant.set("ann")
        return await durable.acall("all", group(member.s(1), member.s(2)))

    def receiver(sender, **_):
        if sender == member.name:
            did(tenant.get())

    signals.before_task_publish.connect(receiver)
    try:
        job.delay().get()
    finally:
        signals.before_task_publish.disconnect(receiver)
    assert did == ["ann", "ann"]


def test_a_coroutine_can_catch_the_error_of_building_a_member(app, sandbox, member):
    @app.task(durable=True)
    async def job():
        with pytest.raises(EncodeError):
            await durable.acall("all", group(member.s(1), member.s(object())))
        await durable.asleep("replay", 1)

    job.delay().get()
    sandbox.assert_not_sent(member)
