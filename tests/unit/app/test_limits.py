"""The options for limits and unique tasks, with the sandbox as the worker."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import threading
from collections import OrderedDict, deque, namedtuple
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import date, timedelta
from pathlib import Path

import msgspec
import pydantic
import pytest
from django.utils.datastructures import MultiValueDict

from celeriac import Celeriac
from celeriac._core.limits.keys import digest_of
from celeriac._core.model.message import Ack, Settlement
from celeriac.exceptions import ImproperlyConfigured, OperationalError
from celeriac.testing import Sandbox


@pytest.fixture
def app(tmp_path):
    with Celeriac("limits", broker=f"memory://{tmp_path.name}", set_as_current=False) as made:
        yield made


def add(x, y=0):
    return x + y


@pytest.mark.parametrize(
    ("rate", "interval_s"), [(5, 0.2), ("5", 0.2), (0.5, 2), ("2.5/s", 0.4), ("6/m", 10), ("2/h", 1800), ("24/d", 3600)]
)
def test_the_forms_of_a_rate(app, rate, interval_s):
    assert app.task(rate_limit=rate)(add)._celeriac.policy.limits.interval_s == interval_s


@pytest.mark.parametrize(
    ("option", "value"),
    [
        *(("rate_limit", rate) for rate in ("10/x", "fast", -1, "nan", "10/", True)),
        ("rate_scope", "cluster"),
        ("max_concurrency", 0),
        ("max_concurrency", "2"),
        ("limit_by", "z"),
        ("limit_by", len),
        ("unique_for", "10"),
        ("unique_by", "x"),
    ],
)
def test_an_invalid_option_is_refused_with_its_name_and_that_of_the_task(app, option, value):
    with pytest.raises(ValueError, match=f"task add: {option}"):
        app.task(name="add", **{option: value})(add)


def test_similar_options_of_add_ons_are_not_mistaken_for_typos(app):
    assert app.task(unique_on=["x"], max_concurrent=2)(add).unique_on == ["x"]
    with pytest.raises(TypeError, match="did you mean 'max_concurrency'"):
        app.task(max_concurency=2)


def test_an_invalid_default_rate_is_refused(app):
    with pytest.raises(ImproperlyConfigured, match=r"task_default_rate_limit.*10/m"):
        app.conf.task_default_rate_limit = "10/x"


def test_the_rate_comes_from_annotations_the_task_or_the_default_unless_disabled(app):
    app.conf.update(task_default_rate_limit="1/s", task_annotations={"c": {"rate_limit": "1/h"}})
    rates = {"a": None, "b": "1/m", "c": "1/m", "d": 0}
    tasks = [app.task(name=name, rate_limit=rate)(add) for name, rate in rates.items()]
    assert [task._celeriac.policy.limits and task._celeriac.policy.limits.interval_s for task in tasks] == [
        1,
        60,
        3600,
        None,
    ]
    app.conf.worker_disable_rate_limits = True
    assert [task._celeriac.policy.limits for task in tasks] == [None] * 4


@pytest.mark.parametrize("options", [{}, {"rate_scope": "global"}, {"max_concurrency": 1}])
def test_the_sandbox_runs_limited_tasks_at_their_rate_for_each_key(app, options):
    task = app.task(rate_limit="1/m", limit_by="y", **options)(add)
    with Sandbox(app) as sandbox:
        results = [task.delay(x, y) for y in (10, 20) for x in range(3)]
        assert [result.get() for result in results] == [10, 11, 12, 20, 21, 22]
        assert [round(run.at - sandbox.ran[0].at) for run in sandbox.ran] == [0, 0, 60, 60, 120, 120]


def test_equal_calls_give_one_task_until_the_period_ends(app):
    task = app.task(unique_for=timedelta(minutes=1))(add)
    with Sandbox(app) as sandbox:
        first = task.delay(1)
        same = [task.delay(1, 0), task.delay(y=0, x=1), task.s(1).delay(), app.send_task(task.name, [1])]
        assert [(result.id, result.get()) for result in same] == [(first.id, 1)] * 4
        assert task.delay(2).id != first.id
        sandbox.advance(61)
        assert task.delay(1).id != first.id
        assert len(sandbox.sent) == 3


def test_a_call_stays_unique_for_its_whole_period_and_no_longer(app):
    task = app.task(unique_for=60)(add)
    with Sandbox(app) as sandbox:
        first = task.delay(1)
        sandbox.advance(59)
        assert task.delay(1).id == first.id
        assert len(sandbox.sent) == 1
        sandbox.advance(2)
        assert task.delay(1).id != first.id
        assert len(sandbox.sent) == 2


@dataclass
class Order:
    number: int


def test_unique_by_compares_only_the_named_arguments(app):
    @app.task(unique_for=60, unique_by="order")
    def ship(order: Order, note=""): ...

    assert ship.delay(Order(1), "a").id == ship.delay(Order(1), "b").id != ship.delay(Order(2), "a").id


@dataclass(slots=True)
class Mail:
    body: object = field(repr=False, compare=False)


class Note(msgspec.Struct):
    body: object

    def __repr__(self):
        return "a note"


class Login(pydantic.BaseModel, extra="allow"):
    password: pydantic.SecretStr
    tries: int = 3


class Slotted:
    __slots__ = ("body",)

    def __init__(self, body):
        self.body = body


Email, Phone = namedtuple("Email", "to"), namedtuple("Phone", "to")  # noqa: PYI024


class Page(list):
    def __init__(self, number):
        super().__init__([1])
        self.number = number


def groups_of_equal_values():
    return [
        *([kind(body), kind(body)] for kind in (Mail, Note, Slotted) for body in ("a", "b")),
        *([value] for value in (1, True, 1.0, "1", b"1", None, {1}, {1: 1}, {"1": 1}, int, add, Login)),
        [[1], (1,)],
        [{"a": 1, "b": 2}, {"b": 2, "a": 1}],
        [OrderedDict(b=2, a=1)],
        *([kind(value), kind(value)] for kind in (Email, Phone, Page) for value in (1, 2)),
        *([MultiValueDict({"a": [first, 0]}), MultiValueDict({"a": [first, 0]})] for first in (1, 2)),
        [Mail({0, 8, "a", "b"}), Mail({"b", "a", 8, 0})],
        [Login(password="a"), Login(password="a")],
        [Login(password="a", tries=3)],  # `exclude_unset` tells it from the one before
        [Login(password="b")],
        [Login(password="a", extra=1)],
        *([deque([day]), deque([day])] for day in (date(2027, 1, 1), date(2027, 1, 2))),
    ]


def test_calls_are_equal_if_and_only_if_their_arguments_have_the_same_values(app):
    task = app.task(unique_for=60, serializer="pickle")(add)
    ids = [{task.delay(value).id for value in values} for values in groups_of_equal_values()]
    assert [len(each) for each in ids] == [1] * len(ids)
    assert len(set().union(*ids)) == len(ids)


@pytest.mark.slow
def test_another_process_computes_the_same_keys():
    code = f"import {__name__} as tests; print(tests.digest_of(tests.groups_of_equal_values()))"
    root = str(Path(__file__).parents[__name__.count(".")])
    env = {**os.environ, "PYTHONHASHSEED": "7", "PYTHONPATH": root}
    printed = subprocess.run([sys.executable, "-c", code], env=env, capture_output=True, text=True, check=True).stdout
    assert printed.strip() == digest_of(groups_of_equal_values())


def test_a_call_whose_arguments_cannot_be_compared_is_sent_with_a_warning(app, caplog):
    task, circle = app.task(unique_for=60, serializer="pickle")(add), Slotted(None)
    circle.body = circle
    assert task.delay(circle).id != task.delay(circle).id
    assert "cannot be compared" in caplog.text


def test_an_equal_call_is_sent_only_if_the_first_was_purged_or_forgotten(app):
    task, broker = app.task(unique_for=60)(add), app._celeriac.producer.broker()
    first = {name: task.delay(name) for name in ("finished", "forgotten", "running", "purged")}
    first["elsewhere"] = task.apply_async(["elsewhere"], queue="other")
    for delivery in broker.take(["celery"], 3, 0)[:2]:
        app.backend.mark_as_done(delivery.message.id, None)
        broker.settle([Settlement(delivery.receipt, Ack())])
    first["forgotten"].forget()
    assert task.delay("forgotten").id != first.pop("forgotten").id
    assert app.control.purge() == 2
    second = {name: task.delay(name).id for name in first}
    assert [name for name in first if second[name] != first[name].id] == ["purged"]
    assert task.delay("purged").id == second["purged"]


def test_concurrent_threads_and_coroutines_send_one_message(app):
    task, barrier = app.task(unique_for=60)(add), threading.Barrier(8)

    def send(n):
        barrier.wait()
        calls = (lambda: task.adelay(1), lambda: app.asend_task(task.name, [1]), lambda: task.s(1).adelay())
        return (asyncio.run(calls[n]()) if n < len(calls) else task.delay(1)).id

    with ThreadPoolExecutor(8) as threads:
        assert len(set(threads.map(send, range(8)))) == 1
    assert app._celeriac.producer.broker().admin.depth(["celery"])[0].ready == 1


def test_a_call_that_could_not_be_published_does_not_suppress_the_next(tmp_path):
    state = f"sqlite:///{tmp_path}/state.db"
    with Celeriac(broker="redis://127.0.0.1:1", state_backend=state, task_publish_retry=False) as broken:
        task = broken.task(unique_for=60)(add)
        with pytest.raises(OperationalError):
            task.delay(1)
    with Celeriac(broker="memory://unique", state_backend=state) as app:
        app.task(unique_for=60)(add).delay(1)
        assert app._celeriac.producer.broker().admin.purge("celery") == 1


def test_without_a_state_store_a_unique_call_says_what_is_missing():
    with Celeriac(broker="amqp://127.0.0.1:1", set_as_current=False) as app:
        task = app.task(name="add", unique_for=60)(add)
        with pytest.raises(ImproperlyConfigured, match=r"unique_for of task add needs .* set state_backend"):
            task.delay(1)
