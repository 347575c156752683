"""`durable.in_body` is true exactly where a step can be made."""

import asyncio

import pytest

from celeriac import Task, durable


@pytest.mark.parametrize("send", ["delay", "apply"])
def test_only_the_body_and_its_branches_may_make_steps(app, sandbox, send):
    answers = {}

    def note(place):
        answers[place] = durable.in_body()

    async def note_async(place):
        note(place)

    class Hooked(Task):
        def before_start(self, *_):
            note("before_start")

        def on_success(self, *_):
            note("on_success")

    @app.task
    def plain():
        note("plain task")

    @app.task(durable=True, base=Hooked)
    async def work():
        await durable.astep("step", note_async, "step")
        await asyncio.gather(note_async("branch"))
        note("body")

    note("no task")
    for task in (plain, work):
        getattr(task, send)().get()
    outside = ("no task", "plain task", "before_start", "step", "on_success")
    assert answers == {"body": True, "branch": True, **dict.fromkeys(outside, False)}
