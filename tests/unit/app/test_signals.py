"""The publish signals, the signals of eager runs and of the sandbox, and the app's own."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from datetime import datetime, timezone

import pytest

from celeriac import Celeriac, chain, group, signals, uuid
from celeriac._core.wire.protocol2 import decode_request
from celeriac.exceptions import EncodeError, OperationalError
from celeriac.testing import Sandbox


@pytest.fixture
def app():
    with Celeriac("signals", broker=f"memory://{uuid()}") as made:
        made.task(name="add")(lambda x, y=0: x + y)
        yield made


@pytest.fixture
def connect():
    connected = []

    def connect_one(signal, receiver):
        connected.append((signal, signal.connect(receiver)))

    yield connect_one
    for signal, receiver in connected:
        signal.disconnect(receiver)


@pytest.fixture
def seen(connect):
    """The name and keyword arguments of each signal that is sent."""
    found = []
    for name in set(signals.__all__) - {"Signal"}:
        connect(getattr(signals, name), lambda signal, **named: found.append((signal.name, named)))
    return found


def waiting(app):
    return [each.message for each in app._celeriac.producer.broker().admin.peek("celery", 10)]


def in_batch(add):
    with add.app.batch():
        add.delay(1)


@pytest.mark.parametrize("protocol", [1, 2])
@pytest.mark.parametrize(
    "send",
    [
        lambda add: add.delay(1),
        lambda add: add.apply_async((1,), priority=3),
        lambda add: add.app.send_task("add", [1]),
        lambda add: asyncio.run(add.adelay(1)),
        lambda add: chain(add.s(1), add.s(2)).delay(),
        lambda add: group(add.s(1)).delay(),
        lambda add: group(add.s(n) for n in [1]).delay(),
        in_batch,
    ],
)
def test_every_way_to_send_carries_a_receivers_header_and_signals_after_the_publish(app, connect, send, protocol):
    app.conf.task_protocol = protocol
    counts = []
    connect(signals.before_task_publish, lambda headers, **_: headers.update(tenant="a"))
    connect(signals.after_task_publish, lambda **_: counts.append(len(waiting(app))))
    send(app.tasks["add"])
    assert counts == [1]
    assert decode_request(waiting(app)[0]).headers["tenant"] == "a"


def test_publish_receivers_get_celerys_arguments(app, seen):
    task_id = app.tasks["add"].delay(1, y=2).id
    (_, before), (_, after), (_, sent) = seen
    body = ((1,), {"y": 2}, dict.fromkeys(["callbacks", "errbacks", "chain", "chord"]))
    assert after == {
        "sender": "add",
        "body": body,
        "headers": before["headers"],
        "exchange": "",
        "routing_key": "celery",
    }
    assert before.keys() - after.keys() == {"declare", "properties", "retry_policy"}
    assert before["headers"]["id"] == before["properties"]["correlation_id"] == task_id
    assert [queue.name for queue in before["declare"]] == ["celery"]
    assert sent == {
        "sender": "add",
        "task": "add",
        "task_id": task_id,
        "args": (1,),
        "kwargs": {"y": 2},
        "eta": None,
        "taskset": None,
    }


def test_changes_to_standard_headers_properties_and_keyword_arguments_travel(app, connect):
    eta, kwargs = datetime(2100, 1, 1, tzinfo=timezone.utc), {"y": 2}

    def change(body, headers, properties, **_):
        headers.update(eta=eta.isoformat(), kwargsrepr="hidden")
        headers["timelimit"][0] = 9
        properties["priority"] = 7
        body[1]["y"] = 3

    connect(signals.before_task_publish, change)
    app.tasks["add"].apply_async((1,), kwargs)
    (message,) = waiting(app)
    fields = decode_request(message)
    assert (message.eta_at, message.priority) == (eta.timestamp(), 7)
    assert (fields.kwargs, fields.kwargsrepr, fields.time_limit_s) == ({"y": 3}, "hidden", 9)
    assert kwargs == {"y": 2}


def test_an_invalid_standard_header_from_a_receiver_is_refused_by_name(app, connect):
    connect(signals.before_task_publish, lambda headers, **_: headers.update(eta="soon"))
    with pytest.raises(EncodeError, match=r"before_task_publish.*'eta'"):
        app.tasks["add"].delay(1)


def test_a_message_that_is_not_published_has_no_after_signal(app, seen):
    with pytest.raises(TypeError), app.batch():
        [app.tasks["add"].delay(*args) for args in ([1], [])]
    with Celeriac(broker="redis://127.0.0.1:1", task_publish_retry=False) as down, pytest.raises(OperationalError):
        down.send_task("add")
    assert [name for name, _ in seen] == ["before_task_publish"] * 2


def test_a_span_around_one_message_of_a_group_is_not_the_parent_of_the_next(app, connect):
    span, tokens, parents = ContextVar("span", default="request"), {}, []

    def begin(headers, **_):
        parents.append(span.get())
        tokens[headers["id"]] = span.set(headers["id"])

    connect(signals.before_task_publish, begin)
    connect(signals.after_task_publish, lambda headers, **_: parents.append(span.reset(tokens[headers["id"]])))
    group(app.tasks["add"].s(1), app.tasks["add"].s(2)).delay()
    assert (parents, span.get()) == (["request", "request", None, None], "request")


def test_eager_runs_send_the_task_signals_and_no_publish_signals(app, seen):
    @app.task(bind=True)
    def flaky(self):
        raise KeyError if self.request.retries else self.retry()

    chain(app.tasks["add"].s(1), flaky.si()).apply()
    runs = [("task_prerun", outcome, "task_postrun") for outcome in ("task_success", "task_retry", "task_failure")]
    assert [name for name, _ in seen] == [name for run in runs for name in run]
    assert seen[1][1]["result"] == 1
    assert seen[4][1]["request"].task == flaky.name


def test_the_sandbox_sends_publish_and_task_signals(app, seen):
    with Sandbox(app):
        assert app.tasks["add"].delay(1).get() == 1
    names = [name for name, _ in seen if "task" in name and name != "task_received"]
    assert names == [
        "before_task_publish",
        "after_task_publish",
        "task_sent",
        "task_prerun",
        "task_success",
        "task_postrun",
    ]


def test_the_apps_signals_wait_until_the_configuration_and_the_tasks_are_used():
    app, found = Celeriac("lazy", broker="memory://", set_as_current=False), []
    app.on_configure.connect(lambda sender, **_: sender.config_from_object({"task_default_queue": "q"}), weak=False)
    app.on_after_configure.connect(lambda source, **_: found.append(source.task_default_queue), weak=False)
    app.on_after_finalize.connect(lambda sender, **_: found.append("late" in sender.tasks), weak=False)
    app.conf.timezone = "UTC"
    app.task(name="late")(lambda: None).s()
    assert not found
    app._celeriac.load_tasks()
    app._celeriac.load_tasks()
    assert found == ["q", True]
