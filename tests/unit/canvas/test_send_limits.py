"""The limits on the size of a call, the copies of a chord's body, and the nesting of a canvas."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest

from celeriac.canvas import chain, chord, group
from celeriac.exceptions import EncodeError

TEXT = "x" * 10_000

NESTINGS = {
    "chains in groups": lambda step, inner: group(chain(step, inner), step),
    "headers": lambda step, inner: chord([inner, step], step),
    "bodies": lambda step, inner: chord([step, step], inner),
    "callbacks": lambda step, inner: step.clone().set(link=inner),
}

CHORDS = {
    "arguments of the body": lambda wide, small, large: chord(wide, large),
    "a later step": lambda wide, small, large: chord(wide, small) | small | large,
    "a group after a group": lambda wide, small, large: group(wide) | group([small] * 50),
    "a chord that a worker begins": lambda wide, small, large: small | chord(wide, large),
    "a chord in a body": lambda wide, small, large: chord([small], chord(wide, large)),
    "a chord in a header": lambda wide, small, large: chord([chord(wide, small), small], large),
    "a chord in a group": lambda wide, small, large: group(small, chord(wide, large)),
}


@pytest.fixture
def count(app):
    """A task that notes each of its runs in `runs`."""

    @app.task(name="t.count")
    def count(*_):
        count.runs.append(1)

    count.runs = []
    return count


def nested(kind, task, depth):
    made = task.si()
    for _ in range(depth):
        made = NESTINGS[kind](task.si(), made)
    return made


def test_a_large_call_is_refused_however_it_is_sent(app, count, peek):
    app.conf.task_send_bytes_max = 5000
    unique = app.task(name="t.unique", unique_for=60)(lambda text: None)
    ways = [
        lambda: count.delay(TEXT),
        lambda: asyncio.run(count.adelay(TEXT)),
        lambda: app.send_task("t.count", [TEXT]),
        lambda: unique.delay(TEXT),
        group(count.si(), count.si(TEXT)).delay,
        chain(count.si(), count.si(TEXT)).delay,
    ]
    for way in ways:
        with pytest.raises(EncodeError, match=r"over the limit of 5,000 \(setting task_send_bytes_max\)"):
            way()
    assert peek(app) == []


@pytest.mark.parametrize("kind", CHORDS)
def test_a_chord_with_too_many_copies_of_its_body_is_refused(app, count, peek, kind):
    app.conf.task_chord_bytes_max = 100_000
    canvas = CHORDS[kind]([count.si() for _ in range(20)], count.si(), count.si(TEXT))
    with pytest.raises(EncodeError, match=r"\(t.count\).* each of 2[01] members .*setting task_chord_bytes_max"):
        canvas.delay()
    assert peek(app) == []

    app.conf.task_chord_bytes_max = None
    canvas.delay()


def test_a_chord_with_a_small_or_well_compressed_body_may_be_wide(app, count, drain):
    app.conf.task_chord_bytes_max = 1000
    chord([count.si() for _ in range(20)], count.si()).delay()
    app.conf.task_compression = "zlib"
    chord([count.si() for _ in range(20)], count.si(TEXT)).delay()
    drain(app)
    assert len(count.runs) == 42


def test_bodies_in_a_blob_store_do_not_count(app, count, peek, tmp_path):
    app.conf.update(task_send_bytes_max=5000, task_chord_bytes_max=5000)
    app.conf.update(task_blob_store=str(tmp_path), task_blob_bytes_min=5000)
    count.delay(TEXT)
    chord([count.si() for _ in range(20)], count.si(TEXT)).delay()
    assert len(peek(app)) == 21


@pytest.mark.slow
@pytest.mark.cpython("its JSON encoder passes each piece through all levels, which takes minutes here")
@pytest.mark.parametrize("kind", NESTINGS)
def test_a_canvas_runs_at_the_default_depth_and_is_refused_past_it(app, count, peek, drain, kind):
    depth_max = app.conf.task_canvas_depth_max
    deepest = 2 * depth_max if kind == "bodies" else depth_max
    with pytest.raises(EncodeError, match=rf"{depth_max} levels \(setting task_canvas_depth_max\)"):
        nested(kind, count, deepest + 1).delay()
    assert peek(app) == []

    nested(kind, count, deepest).delay()
    drain(app)
    assert len(count.runs) == 1 + deepest * (1 if kind == "callbacks" else 2)


@pytest.mark.cpython("its recursion limit is a size of the stack, which is enough for 600 levels")
@pytest.mark.parametrize("kind", NESTINGS)
def test_without_a_limit_a_canvas_that_python_cannot_encode_is_still_refused(app, count, kind):
    app.conf.task_canvas_depth_max = None
    with pytest.raises(EncodeError, match="nested too deeply"):
        nested(kind, count, 600).delay()


def test_a_group_in_a_group_is_no_level(app, count, peek):
    app.conf.task_canvas_depth_max = 1
    group(group(group(count.si(), count.si()), count.si()), count.si()).delay()
    assert len(peek(app)) == 4


def test_a_flat_chain_may_have_more_groups_than_a_canvas_may_have_levels(app, count, peek):
    app.conf.task_canvas_depth_max = 5
    chain(*(group(count.si(), count.si()) for _ in range(10))).delay()
    assert len(peek(app)) == 2


def test_no_worker_refuses_accepted_work(app, count, drain):
    @app.task(bind=True)
    def grow(task):
        count.delay(TEXT)
        nested("bodies", count, 3).delay()
        chord([count.si(), count.si()], count.si(TEXT)).delay()
        return TEXT

    (grow.s() | count.s() | chord([count.si(), count.si()], count.si(TEXT))).delay()
    app.conf.update(task_send_bytes_max=1, task_chord_bytes_max=1, task_canvas_depth_max=1)
    drain(app)
    assert len(count.runs) == (1 + 7 + 3) + (1 + 3)


UNDER_A_CAP = """
import resource
from celeriac import Celeriac, chord, group
from celeriac.exceptions import EncodeError

app = Celeriac("capped", broker="memory://capped")
step = app.task(name="step")(lambda *args: None)
step.delay()

def refuse(send, room_mb):
    used_bytes = int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (used_bytes + (room_mb << 20), resource.getrlimit(resource.RLIMIT_AS)[1]))
    try:
        send()
    except EncodeError as error:
        print(str(error).partition("(setting ")[2].partition(")")[0])

ids = [f"order-{number:08}" for number in range(3000)]
refuse(chord([step.si(each) for each in ids], step.si(ids)).delay, 50)
refuse((group([step.si(each) for each in ids[:1000]]) | group([step.si(each) for each in ids[:1000]])).delay, 50)

deep = step.si()
for _ in range(201):
    deep = chord([step.si(), step.si()], deep)
refuse(deep.delay, 50)

refuse(lambda: step.delay("x" * (129 << 20)), 600)
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the cap is set from /proc")
def test_each_default_limit_refuses_under_a_cap_on_memory():
    done = subprocess.run([sys.executable, "-c", UNDER_A_CAP], capture_output=True, text=True, timeout=120, check=False)
    settings = ["task_chord_bytes_max", "task_chord_bytes_max", "task_canvas_depth_max", "task_send_bytes_max"]
    assert done.stdout.split() == settings, done.stderr
