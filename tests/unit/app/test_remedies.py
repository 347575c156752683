"""A common mistake gets a message that names its remedy, and the same program works with that remedy."""

from __future__ import annotations

import runpy
import sys
import textwrap
import warnings
from typing import NamedTuple

import pytest

from celeriac import Celeriac
from celeriac.app.review import review_app
from celeriac.exceptions import CeleriacError
from celeriac.testing import Sandbox
from support.memory_app import plain_environment

__all__ = ["plain_environment"]

PRELUDE = """
import copy, pickle
from celeriac import Limit, Task, durable, emit, group
from celeriac.schedules import crontab

@app.task
def echo(value=1):
    return value

def gaps():
    times = [run.at for run in sandbox.ran]
    return [round(later - earlier) for earlier, later in zip(times, times[1:])]
"""
KEYED = """
@app.task(HERE)
def deliver(tenant, endpoint): ...

calls = [deliver.delay(*key) for key in ("a1", "a1", "b2")]
sandbox.advance(120)
assert [run.id for run in sandbox.ran][2] == calls[1].id
"""
PACED = f"{KEYED}assert gaps() == [0, 60]"
AT_ONCE = f"{KEYED}assert gaps() == [0, 0]"
BY_TENANT = "limits=[Limit('name', rate='1/m', max_concurrency=1, by='tenant')]"
WAITING = """
@app.task({})
def job(key):
    {}

job.delay(1)
result = job.delay(1)
HERE
result.get(timeout=5)
"""


class Mistake(NamedTuple):
    program: str
    """Has ``HERE`` in the place of `wrong` or `right`, and asserts what its author wanted."""
    wrong: str
    message: str
    right: str
    is_warning: bool = False


MISTAKES = {
    "ordered_by with limit_by": Mistake(
        PACED,
        wrong="ordered_by='endpoint', limit_by='tenant', rate_limit='1/m'",
        message=r"limits=\[Limit\('name', rate=.*by='tenant'\)\]",
        right=f"ordered_by='endpoint', {BY_TENANT}",
    ),
    "fair_by with limit_by": Mistake(
        PACED,
        wrong="fair_by='endpoint', limit_by='tenant', rate_limit='1/m'",
        message=r"limits=\[Limit\('name', rate=.*by='tenant'\)\]",
        right=f"fair_by='endpoint', {BY_TENANT}",
    ),
    "ordered_by with fair_by": Mistake(
        """
        started = []

        @app.task(HERE)
        def deliver(tenant, endpoint):
            started.append(endpoint)
            if endpoint == "1":  # other slots go on during this run
                calls[-1].get(timeout=5, disable_sync_subtasks=False)
                started.append("end of 1")

        calls = [deliver.delay(*key) for key in ("a1", "a2", "b3")]
        sandbox.advance(10)
        assert started == ["1", "3", "end of 1", "2"], started
        """,
        wrong="ordered_by='endpoint', fair_by='tenant'",
        message=r"remove fair_by.*Limit\('name', max_concurrency=..., by='tenant'\)",
        right="ordered_by='endpoint', limits=[Limit('name', max_concurrency=1, by='tenant')]",
    ),
    "burst of a limit": Mistake(
        AT_ONCE,
        wrong="fair_by='tenant', limits=[Limit('name', max_concurrency=3, burst=3)]",
        message="give it a rate",
        right="fair_by='tenant', limits=[Limit('name', rate='1/m', burst=3)]",
    ),
    "burst of a task": Mistake(
        AT_ONCE,
        wrong="fair_by='tenant', rate_limit='1/m', burst=3",
        message="give the task a Limit that has it",
        right="fair_by='tenant', limits=[Limit('name', rate='1/m', burst=3)]",
        is_warning=True,
    ),
    "name of a stored schedule": Mistake(
        """
        app.schedules.add("tick", echo, 5)
        app.schedules.add("tick", echo, 60, HERE)
        sandbox.advance(200)
        assert set(gaps()) == {60}
        """,
        wrong="",
        message="replace=True",
        right="replace=True",
    ),
    "name of a schedule in the code": Mistake(
        """
        app.add_periodic_task(5, echo.s(), name="tick")
        app.schedules.HERE
        sandbox.advance(200)
        assert set(gaps()) == {60}
        """,
        wrong="add('tick', echo, 60, replace=True)",
        message="in the code; edit that entry",
        right="edit('tick', schedule=60)",
    ),
    "list in a durable call": Mistake(
        """
        @app.task(durable=True)
        def job():
            signatures = [echo.s(1), echo.s(2)]
            return durable.call("both", HERE)

        assert job.delay().get() == [1, 2]
        """,
        wrong="signatures",
        message=r"pass group\(signatures\)",
        right="group(signatures)",
    ),
    "timeout before a countdown": Mistake(
        "echo.apply_async(countdown=60).get(HERE)",
        wrong="timeout=5",
        message="is delayed until .* give a longer timeout",
        right="timeout=100",
    ),
    "timeout under a limit": Mistake(
        WAITING.format("ordered_by='key', limits=[Limit('api', rate='1/m', by='key')]", "..."),
        wrong="",
        message=r"held back by the limit 'api' for key '1'.* sandbox.advance\(\)",
        right="sandbox.advance(60)",
    ),
    "timeout behind a retry": Mistake(
        WAITING.format("ordered_by='key', autoretry_for=[Exception]", "assert sandbox.ran"),
        wrong="",
        message=r"the first of them, \S+ is delayed until \S+ \(retry 1\); call sandbox.advance\(\)",
        right="sandbox.advance(180)",
    ),
    "timeout before an event": Mistake(
        WAITING.format("durable=True", "durable.wait_for('approval')"),
        wrong="",
        message=r'waits for "approval"; send an awaited event with notify\(\)',
        right="result.notify('approval', 1)",
    ),
    "crontab without a minute": Mistake(
        """
        app.schedules.add("nightly", echo, crontab(HERE))
        assert len({moment.date() for moment in app.schedules.next("nightly", 3)}) == 3
        """,
        wrong="hour=2",
        message="for one run, give the crontab minute=0",
        right="hour=2, minute=0",
    ),
}
VALID = {
    "every minute": """
        job = echo
        for schedule in (crontab(), crontab(hour="9-17"), crontab(minute="*", hour=2), crontab.from_string("* 3 * * *")):
            assert pickle.loads(pickle.dumps(schedule)) == copy.deepcopy(schedule)
            app.add_periodic_task(schedule, job.s(), name=f"declared {schedule}")
            app.schedules.add(f"stored {schedule}", job, schedule)
        assert len(app.schedules.list()) == 8
        """,
}


@pytest.fixture
def app(tmp_path):
    with Celeriac("shop", broker=f"memory://{tmp_path.name}", set_as_current=False) as made:
        yield made


def source_of(program: str) -> str:
    return PRELUDE + textwrap.dedent(program)


@pytest.fixture
def run(app, tmp_path):
    def run_program(program: str, variant: str = "") -> dict:
        path = tmp_path / "program.py"
        path.write_text(source_of(program).replace("HERE", variant))
        with Sandbox(app) as sandbox:
            return runpy.run_path(str(path), {"app": app, "sandbox": sandbox}, run_name="program")

    return run_program


@pytest.mark.parametrize("name", [name for name, mistake in MISTAKES.items() if not mistake.is_warning])
def test_an_error_names_the_remedy_even_after_the_sandbox_is_closed(run, name):
    mistake = MISTAKES[name]
    with pytest.raises((TypeError, ValueError, CeleriacError), match=mistake.message):
        run(mistake.program, mistake.wrong)


@pytest.mark.parametrize("name", [name for name, mistake in MISTAKES.items() if mistake.is_warning])
def test_one_warning_names_the_remedy_at_the_line_of_the_mistake(run, name, tmp_path):
    mistake = MISTAKES[name]
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        with pytest.raises(AssertionError):
            run(mistake.program, mistake.wrong)
    (warning,) = [each for each in caught if issubclass(each.category, UserWarning)]
    line = source_of(mistake.program).partition("HERE")[0].count("\n") + 1
    if name == "burst of a task" and (sys.implementation.name == "pypy" or sys.version_info < (3, 11)):
        line += 1  # these interpreters apply a decorator in the line of the `def`
    assert mistake.message in str(warning.message)
    assert (warning.filename, warning.lineno) == (str(tmp_path / "program.py"), line)


@pytest.mark.slow
@pytest.mark.parametrize("name", MISTAKES)
def test_the_remedy_works(run, name):
    run(MISTAKES[name].program, MISTAKES[name].right)


@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize("name", VALID)
def test_valid_use_gets_neither_a_remark_nor_a_warning(app, run, name):
    job = run(VALID[name])["job"]
    assert list(review_app(app, {job.name: job})) == []
    job.delay()


def test_a_timeout_names_a_queue_that_the_sandbox_leaves_out(app):
    job = app.task(name="job", queue="mail", shared=False)(lambda: None)
    with Sandbox(app, queues=["celery"]), pytest.raises(CeleriacError, match="no worker consumes queue 'mail'"):
        job.delay().get(timeout=1)
