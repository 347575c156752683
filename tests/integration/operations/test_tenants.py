"""An operator deletes, moves, retries and pauses the tasks of one tenant, in Python, on the command line and in the console."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator
from contextlib import closing

import pytest

from celeriac import Celeriac, Limit
from celeriac._core.model.message import Bury, ErrorSummary, Settlement
from celeriac.cli import main
from celeriac.console import console_app
from celeriac.operations import FailureFilter, InvalidArgument, WaitingFilter
from celeriac.testing import Sandbox
from support.console import serving
from support.deploy import url_of
from support.memory_app import plain_environment

pytestmark = pytest.mark.slow

__all__ = ["plain_environment"]

LONG = list(range(1000))
"""An argument after which the `repr` of a call is cut off."""
TASKS = {
    "export": {"fair_by": "tenant"},
    "post": {"ordered_by": "tenant"},
    "sync": {"limit_by": "tenant", "max_concurrency": 1},
    "plain": {},
}


@pytest.fixture(params=["sqlite", "encrypted"])
def app(request, tmp_path) -> Iterator[Celeriac]:
    store = "sqlite" if request.param == "encrypted" else request.param
    with Celeriac("tenants", broker=url_of(request, store, tmp_path)) as app:
        app.conf.worker_enable_remote_control = False
        if request.param == "encrypted":
            app.conf.update(encryption_keys=["a" * 43 + "="], task_serializer="encrypted", accept_content=["encrypted"])
        for name, options in TASKS.items():
            app.task(name=name, shared=False, **options)(lambda rows, tenant: None)
        app.task(name="other", shared=False)(lambda rows: None)
        yield app


@pytest.fixture
def broker(app):
    with closing(app._celeriac.make_broker()) as made:
        made.open()
        yield made


def send(app: Celeriac, tenant: object) -> set[str]:
    """Send a long call of each task that has a lane."""
    return {app.tasks[name].delay(LONG, tenant).id for name in ("export", "post", "sync")}


def claimed(broker, queue: str = "celery") -> set[str]:
    return {each.message.id for each in broker.take([queue], 100, 0)}


def act(app: Celeriac, interface: str, verb: str, key: str) -> None:
    """Carry out an action on the queue ``celery``. A move goes to ``slow``."""
    if interface == "command line":
        words = ["retry"] if verb == "retry" else ["queues", verb, "celery"]
        words += {"move": ["--to", "slow", "-y"], "delete": ["-y"], "retry": ["-y"]}.get(verb, [])
        assert main([*words, "--key" if verb in {"pause", "resume"} else "--match", key], app=app) == 0
    elif interface == "console":
        body = {"queue": "celery", "key": key} if verb in {"pause", "resume"} else {"match": {"search": key}}
        body |= {"move": {"queue": "celery", "to": "slow"}, "delete": {"queue": "celery"}}.get(verb, {})
        with serving(console_app(app)) as client:
            answer = client.post("/api/failures/retry" if verb == "retry" else f"/api/queues/{verb}", json=body)
        assert answer.status_code == 200, answer.text
    else:
        queues = app.operations.queues
        {
            "pause": lambda: queues.pause("celery", key=key),
            "resume": lambda: queues.resume("celery", key=key),
            "move": lambda: queues.moving("celery", WaitingFilter(search=key), to="slow").run(),
            "delete": lambda: queues.deleting("celery", WaitingFilter(search=key)).run(),
            "retry": lambda: app.operations.failures.retry(FailureFilter(search=key)),
        }[verb]()


@pytest.mark.parametrize(
    ("app", "interface"),
    [("encrypted", "python"), ("sqlite", "console"), ("redis", "command line"), ("postgres", "python")],
    indirect=["app"],
)
def test_every_action_selects_the_lanes_of_one_key(app, broker, interface):
    paused = send(app, 7)
    others = send(app, "globex")
    send(app, "a b")
    act(app, interface, "delete", 'tenant="a b"')
    act(app, interface, "pause", "tenant=7")
    paused |= {app.tasks["export"].delay([], "7").id}
    held = broker.take(["celery"], 100, 0)
    assert {each.message.id for each in held} == others
    assert {app.operations.tasks.why(task_id).kind for task_id in paused} == {"paused"}
    (label,) = app.operations.queues.paused_keys("celery")
    assert (label == "tenant=7") is not bool(app.conf.encryption_keys)

    act(app, interface, "move", "tenant=7")
    assert claimed(broker, "slow") == paused
    later = send(app, 7)
    assert not claimed(broker)
    act(app, interface, "resume", label)
    held = [*held, *broker.take(["celery"], 100, 0)]
    assert {each.message.id for each in held} == others | later

    broker.settle([Settlement(each.receipt, Bury("", failed=True, error=ErrorSummary("A", ""))) for each in held])
    act(app, interface, "retry", "tenant=globex")
    assert claimed(broker) == others


def test_why_suggests_the_command_that_resumes_a_paused_lane(app, broker, capsys):
    app.operations.queues.pause("celery", key='tenant="a b"')
    waiting = app.tasks["export"].delay([], "a b")
    assert main(["why", waiting.id], app=app) == 0
    words = shlex.split(capsys.readouterr().err)
    assert main(words[words.index("queues") :], app=app) == 0
    assert claimed(broker) == {waiting.id}


def test_a_pause_names_the_tasks_whose_lanes_are_by_other_parameters(app, broker, capsys):
    limits = [Limit("per tenant", max_concurrency=1, by="tenant")]
    app.task(name="by_user", fair_by="user", limits=limits)(lambda tenant, user: None)
    assert main(["queues", "pause", "celery", "--key", "tenant=acme"], app=app) == 0
    assert re.findall(r"the task (\S+) is not paused", capsys.readouterr().err) == ["plain", "by_user"]


def test_a_pause_names_a_task_of_another_queue_only_if_a_call_of_it_waits_here(app, broker):
    limits = [Limit("per tenant", max_concurrency=1, by="tenant")]
    hook = app.task(name="hook", queue="hooks", fair_by="user", limits=limits, shared=False)(lambda tenant, user: None)
    assert "hook" not in app.operations.queues.pause("celery", key="tenant=acme")

    hook.apply_async(("acme", "ann"), queue="celery")
    assert "hook" in app.operations.queues.pause("celery", key="tenant=acme")


@pytest.mark.parametrize("app", ["sqlite", "encrypted", "redis"], indirect=True)
def test_the_command_checks_every_queue_before_it_pauses_a_key(app, capsys):
    words = ["queues", "pause", "slow", "celery", "--key", "rows=7"]
    assert main(words, app=app) != 0
    assert "a pause by rows would stop nothing in the queue celery" in capsys.readouterr().err
    assert [app.operations.queues.paused_keys(queue) for queue in ("slow", "celery")] == [[], []]

    assert main([*words, "--force"], app=app) == 0
    assert [len(app.operations.queues.paused_keys(queue)) for queue in ("slow", "celery")] == [1, 1]
    assert main(["queues", "pause", "--task", "export", "--force"], app=app) != 0

    app.tasks["other"].apply_async([8], fair_key={"rows": 8}, countdown=3600)
    assert main(["queues", "pause", "celery", "--key", "rows=8"], app=app) == 0


@pytest.mark.parametrize("app", ["sqlite"], indirect=True)
@pytest.mark.parametrize(("key", "text"), [("rows=7", "would stop nothing"), ("tenants=7", "did you mean 'tenant'?")])
def test_the_console_pauses_a_key_that_stops_nothing_only_by_force(app, key, text):
    with serving(console_app(app)) as client:
        refused = client.post("/api/queues/pause", json={"queue": "celery", "key": key})
        assert (refused.is_client_error, text in refused.text) == (True, True)
        assert app.operations.queues.paused_keys("celery") == []

        assert client.post("/api/queues/pause", json={"queue": "celery", "key": key, "force": True}).is_success
        assert app.operations.queues.paused_keys("celery") == [key]


def test_a_search_asks_the_lane_and_counts_the_calls_that_it_cannot_read(app, broker, capsys):
    own = send(app, "acme")
    send(app, "globex")
    app.tasks["other"].delay(LONG)
    for tenant in ("acme", "globex"):
        app.tasks["plain"].delay(LONG, tenant)
    queues = app.operations.queues
    selection = WaitingFilter(search="tenant=acme")
    page = queues.search("celery", selection)
    assert ({task.message.id for task in page.tasks}, page.unreadable) == (own, 2)
    assert queues.count("celery", selection).unreadable == 2
    assert queues.search("celery", WaitingFilter(search="acme")).unreadable == 9
    assert main(["queues", "delete", "celery", "--match", "tenant=acme", "--dry-run", "--json"], app=app) == 0
    report = json.loads(capsys.readouterr().out)
    assert (report["count"], list(report["warnings"].values())) == (3, [2])

    held = broker.take(["celery"], 100, 0)
    broker.settle([Settlement(each.receipt, Bury("", failed=True, error=ErrorSummary("A", ""))) for each in held])
    assert main(["failures", "--match", "tenant=acme"], app=app) == 0
    assert "2 tasks may match" in capsys.readouterr().err
    retried = app.operations.failures.retry(FailureFilter(search="tenant=acme"))
    assert (retried.count, list(retried.warnings.values())) == (3, [2])


@pytest.mark.parametrize("by_name", [False, True])
@pytest.mark.parametrize("by", [None, "tenant", "region"])
def test_a_key_covers_its_tasks_that_wait_for_a_limit(by_name, by):
    with Celeriac("limited", set_as_current=False) as app, Sandbox(app) as sandbox:
        mail = app.task(name="mail", fair_by="tenant", limits=[Limit("provider", rate="1/m", by=by)], shared=False)(
            lambda tenant, region="eu": tenant
        )
        queues = app.operations.queues
        results = [mail.delay("acme") for _ in range(5)]
        key = queues.keys("celery")[0].name if by_name else "tenant=acme"
        sandbox.advance(1)
        assert [each.name.partition(":")[0] for each in queues.keys("celery", key=key)] == ["limit"]
        queues.pause("celery", key=key)
        other = mail.delay("globex")
        sandbox.advance(600)
        assert (other.state, sum(result.ready() for result in results)) == ("SUCCESS", 1)
        assert queues.deleting("celery", WaitingFilter(search=key)).run().count == 4


@pytest.mark.parametrize("app", ["sqlite"], indirect=True)
@pytest.mark.parametrize("key", ["", "acme", "tenant=", "tenant=acme more", "tenant=a tenant=b", "fair:a b"])
def test_an_invalid_key_is_refused(app, key):
    with pytest.raises(InvalidArgument, match="key"):
        app.operations.queues.pause("celery", key=key)
