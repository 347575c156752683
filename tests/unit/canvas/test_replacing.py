"""A task that gives its place to others: whoever waits for it, and what follows it, notice nothing."""

from __future__ import annotations

import pytest

from celeriac import Task
from celeriac._core.wire.protocol2 import decode_request
from celeriac.canvas import chain, chord, group
from celeriac.exceptions import BackendRejected, ChordError, Ignore, ImproperlyConfigured


@pytest.fixture
def t(app, tasks):
    """Tasks that replace themselves by what `tasks.by` makes of their argument."""

    @app.task(bind=True, name="t.swap")
    def swap(self, x):
        return self.replace(tasks.by(x))

    tasks.swap = swap
    tasks.total = app.task(name="t.total")(sum)
    tasks.same = app.task(name="t.same")(lambda *args: list(args))
    return tasks


BY = {
    "task": (lambda t: lambda x: t.add.s(x, 100), 101),
    "chain": (lambda t: lambda x: t.add.s(x, 100) | t.mul.s(2), 202),
    "group": (lambda t: lambda x: group(t.add.s(x, i) for i in range(3)), [1, 2, 3]),
    "group of nothing": (lambda t: lambda x: group(t.add.s(x, i) for i in range(0)), []),
    "chain with a group": (lambda t: lambda x: t.add.s(x, 0) | group(t.add.s(1), t.add.s(2)), [2, 3]),
    "chord": (lambda t: lambda x: chord([t.add.s(x, 1), t.add.s(x, 2)], t.total.s()), 5),
    "chord without a body": (lambda t: lambda x: chord([t.add.s(x, 1), t.add.s(x, 2)]), [2, 3]),
    "itself first": (lambda t: lambda x: t.swap.s(x + 1) if x < 5 else t.add.s(x, 0), 5),
}


@pytest.mark.parametrize("kind", BY)
def test_a_replaced_task_gives_the_result_of_its_replacement(app, t, drain, kind):
    make, expected = BY[kind]
    t.by = make(t)
    alone, first = t.swap.delay(1), (t.swap.s(1) | t.same.s("behind")).delay()
    part = chord([t.swap.s(1), t.add.s(0, 0)], t.same.s()).delay()
    linked = t.swap.apply_async((1,), link=t.same.s("linked"))
    drain(app)
    assert alone.get(timeout=1) == linked.get(timeout=1) == expected
    assert first.get(timeout=1) == [expected, "behind"]
    assert part.get(timeout=1) == [[expected, 0]]
    assert t.swap.apply((1,)).get() == (t.swap.s(1) | t.same.s()).apply().get()[0] == expected


def test_a_replacement_has_the_position_of_the_task_it_replaces(app, t, drain):
    t.by = lambda x: t.add.s(x, 1)
    result = t.swap.apply_async((1,), root_id="root")
    request = decode_request(drain(app)[0].follow_ups[0])
    assert (request.id, request.root_id, request.parent_id, request.replaced_task_nesting) == (
        result.id,
        "root",
        result.id,
        1,
    )
    assert request.reply_to


def test_the_failure_of_a_replacement_is_that_of_the_task(app, t, drain):
    t.by = lambda x: t.add.s(x, 1) | t.fail.s()
    alone = t.swap.apply_async((1,), link_error=t.on_error.s())
    part = chord([t.swap.s(1), t.add.s(0, 0)], t.same.s()).delay()
    drain(app)
    with pytest.raises(ValueError, match="no"):
        alone.get(timeout=1)
    assert [seen for seen in t.seen if seen[0] == "on_error"] == [("on_error", alone.id)]
    with pytest.raises(ChordError):
        part.get(timeout=1, follow_parents=False)


def test_retries_of_a_replacement_keep_its_position(app, t, drain):
    @app.task(bind=True, max_retries=3)
    def flaky(self, x):
        if self.request.retries < 2:
            raise self.retry(countdown=0)
        return x

    t.by = flaky.s
    result = chord([t.swap.s(1) | t.add.s(1), t.swap.s(5)], t.same.s()).delay()
    drain(app)
    assert result.get(timeout=1) == [[2, 5]]


def test_an_invalid_replacement_raises_with_the_reason(app, t, drain):
    t.by = lambda x: chain()
    empty = t.swap.delay(1)
    drain(app)
    with pytest.raises(ValueError, match="empty chain"):
        empty.get(timeout=1)
    with pytest.raises(ImproperlyConfigured, match="must not belong to a chord"):
        t.swap.replace(t.add.s(1, 1).set(chord=t.total.s()))


def test_a_class_of_tasks_can_change_what_replaces_them(app, t, drain):
    class Doubled(Task):
        def on_replace(self, sig):
            return super().on_replace(sig | t.mul.s(2))

    @app.task(bind=True, base=Doubled)
    def swap(self, x):
        return self.replace(t.add.s(x, 1))

    result = swap.delay(1)
    drain(app)
    assert result.get(timeout=1) == 4
    assert swap(1) == 4


def test_replacing_in_a_plain_call_runs_it_in_place(t):
    t.by = lambda x: t.add.s(x, 100)
    assert t.swap(1) == 101


def test_a_task_in_a_header_can_add_to_its_chord(app, t, drain):
    @app.task(bind=True)
    def more(self, lazy):
        added = self.add_to_chord(t.add.s(5, 5) | t.add.s(1), lazy=lazy)
        if lazy:
            added.delay()
        return 1

    results = [chord([more.s(lazy), t.add.s(1, 1)], t.total.s()).delay() for lazy in (False, True)]
    drain(app)
    assert [result.get(timeout=1) for result in results] == [14, 14]
    with pytest.raises(ValueError, match="header of a chord"):
        more.apply((False,), throw=True)


def test_the_exception_of_a_replacement_is_an_ignore():
    from celeriac._core.model.errors import Replaced

    assert issubclass(Replaced, Ignore)


def test_a_group_replacement_without_a_chord_store_fails_the_task_and_names_the_setting(app, t, drain, monkeypatch):
    t.by = lambda x: group(t.add.s(x, 1), t.add.s(x, 2))
    result = t.swap.delay(1)
    assert app._celeriac.result_consumer.has_chord_store()
    monkeypatch.setattr(app._celeriac.result_consumer.backend(), "chords", None)
    drain(app)
    with pytest.raises(NotImplementedError, match="result_backend"):
        result.get(timeout=1)


def test_a_replacement_whose_chord_the_store_refuses_fails_the_task(app, t, drain, monkeypatch):
    def refuse(headers):
        raise BackendRejected("no room for chords")

    t.by = lambda x: group(t.add.s(x, 1), t.add.s(x, 2))
    result = (t.swap.s(1) | t.same.s()).delay()
    monkeypatch.setattr(app._celeriac.result_consumer.chord_store(), "register_chords", refuse)
    drain(app)
    with pytest.raises(BackendRejected, match="no room"):
        result.get(timeout=1)
    assert result.parent.state == "FAILURE"
