"""`Limit`, the option `limits` and `app.operations.limits`, with the sandbox as the worker."""

from __future__ import annotations

import json

import pytest
from cryptography.fernet import Fernet

from celeriac import Celeriac, Limit, Task
from celeriac.cli import main
from celeriac.exceptions import ImproperlyConfigured
from celeriac.operations import InvalidArgument, NotFound
from celeriac.testing import Sandbox
from celeriac.worker.node.startup import require_state_store

PROVIDER = Limit("provider", rate="6/m", max_concurrency=20)
PER_CUSTOMER = Limit("per customer", rate="1/m", by="customer")


@pytest.fixture
def app(tmp_path):
    with Celeriac("named", broker=f"memory://{tmp_path.name}", set_as_current=False) as made:
        yield made


def summarize(customer, text=""):
    return customer


def translate(text, customer="acme"):
    return customer


def start_times(sandbox):
    return [round(run.at - sandbox.ran[0].at) for run in sandbox.ran]


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("", {"rate": 1}, "the name '' is not text"),
        (7, {"rate": 1}, "the name 7 is not text"),
        ("a\nb", {"rate": 1}, "printable"),
        ("p", {}, "limit 'p' limits nothing"),
        ("p", {"by": "customer"}, "limit 'p' limits nothing"),
        ("p", {"rate": "fast"}, "limit 'p': invalid rate 'fast'"),
        ("p", {"rate": 0}, "limit 'p': rate: 0 is not above 0"),
        ("p", {"max_concurrency": 0}, "limit 'p': max_concurrency: 0"),
        ("p", {"max_concurrency": "3"}, "limit 'p': max_concurrency: '3'"),
        ("p", {"rate": 1, "by": len}, "limit 'p': .* is not the name of a parameter"),
    ],
)
def test_an_invalid_limit_is_refused(name, options, message):
    with pytest.raises(ValueError, match=message):
        Limit(name, **options)


@pytest.mark.parametrize(
    ("limits", "message"),
    [
        ([Limit("each", rate=1, by="user")], "the limit 'each' applies by 'user', but 'user' is not a parameter"),
        (
            [Limit("provider", rate="7/m", max_concurrency=20)],
            "is 7/m, 20 at a time here, but 6/m, 20 at a time in task a",
        ),
        ([Limit("provider", rate="6/m")], "define it once"),
        ([Limit("provider", rate="6/m", max_concurrency=20, by="customer")], "for each customer here"),
        ([PROVIDER, PROVIDER], "given twice"),
        ([PROVIDER, "per customer"], "'per customer' is not a Limit"),
        (["provider"], "has no Limit"),
        ([Limit("b", rate=1)], "the name of the task's own limit"),
    ],
)
def test_a_task_with_wrong_limits_is_refused_when_it_is_defined(app, limits, message):
    app.task(name="a", limits=[PROVIDER])(summarize)
    with pytest.raises(ValueError, match=f"task b: .*{message}"):
        app.task(name="b", limits=limits)(summarize)
    assert "b" not in app.tasks


def test_a_limit_under_another_option_is_refused(app):
    with pytest.raises(ValueError, match="no effect as limit; pass it as limits="):
        app.task(limit=PROVIDER)(summarize)


def test_equal_definitions_are_one_limit_and_a_class_may_have_limits_of_its_own(app):
    class Bounded(Task):
        limits = (0, 100)

    app.task(name="a", limits=PROVIDER)(summarize)
    app.task(name="b", limits=(Limit("provider", rate=0.1, max_concurrency=20),))(translate)
    assert app.task(name="c", base=Bounded)(summarize)._celeriac.policy.limits is None
    assert [(status.name, status.tasks) for status in app.operations.limits.list()] == [("provider", ["a", "b"])]


def test_a_worker_refuses_definitions_that_differ_through_annotations(app):
    app.task(name="a", limits=[PROVIDER])(summarize)
    app.task(name="b")(summarize)
    app.conf.task_annotations = {"b": {"limits": [Limit("provider", rate=1)]}}
    with pytest.raises(ImproperlyConfigured, match="define it once"):
        require_state_store(app, app.tasks)


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_tasks_start_when_all_their_limits_allow_it(app, serializer):
    app.conf.update(task_serializer=serializer, accept_content=["json", "pickle"])
    first = app.task(limits=[PROVIDER, PER_CUSTOMER])(summarize)
    second = app.task(limits=[PER_CUSTOMER, PROVIDER])(translate)
    with Sandbox(app) as sandbox:
        first.delay(7).get()
        results = [second.delay("text", "7"), first.delay("globex"), second.delay("text")]
        assert [result.get() for result in results] == ["7", "globex", "acme"]
        assert start_times(sandbox) == [0, 10, 20, 60]


def test_named_limits_hold_beside_the_tasks_own(app):
    task = app.task(limits=[PROVIDER], rate_limit="1/m", limit_by="customer")(summarize)
    with Sandbox(app) as sandbox:
        task.delay("a").get()
        for result in [task.delay(customer) for customer in "ab"]:
            result.get()
        assert start_times(sandbox) == [0, 10, 60]


@pytest.mark.parametrize(
    "options", [{"limits": [PER_CUSTOMER]}, {"rate_limit": "1/m", "rate_scope": "global", "limit_by": "customer"}]
)
def test_an_override_reaches_waiting_tasks_until_it_is_reset(app, options):
    task = app.task(name="own", **options)(summarize)
    name = "per customer" if "limits" in options else "own"
    limits = app.operations.limits
    with Sandbox(app) as sandbox:
        results = [task.delay(customer) for customer in (7, 8) for _ in range(4)]
        sandbox.advance(5)
        limits.set(name, rate="1/s", key="7")
        sandbox.advance(5)
        assert [result.ready() for result in results] == [True] * 5 + [False] * 3
        assert [limits.reset(name, key=7), limits.reset(name, key=7)] == [True, False]
        last = task.delay(7)
        sandbox.advance(30)
        assert not last.ready()


def test_a_key_overrides_all_keys_which_override_the_code_value_by_value(app):
    app.task(limits=[PER_CUSTOMER])(summarize)
    limits = app.operations.limits

    def allowed():
        return [
            (use.rate, use.max_concurrency) for use in (limits.use("per customer", key) for key in ("acme", "other"))
        ]

    limits.set("per customer", max_concurrency=2, key="acme")
    assert allowed() == [("1/m", 2), ("1/m", None)]
    limits.set("per customer", rate=5, max_concurrency=9)
    assert allowed() == [("5/s", 2), ("5/s", 9)]
    limits.set("per customer", rate="unlimited", key="acme")
    assert allowed() == [(None, 2), ("5/s", 9)]
    limits.reset("per customer")
    assert allowed() == [(None, 2), ("1/m", None)]
    status = limits.get("per customer")
    assert (status.declared_rate, status.by, [key.key for key in status.keys]) == ("1/m", ["customer"], ["acme"])


@pytest.mark.parametrize(
    ("name", "values", "error", "message"),
    [
        ("provder", {"rate": 1}, NotFound, "name: .*did you mean 'provider'"),
        ("plain", {"rate": 1}, NotFound, "control rate_limit"),
        ("provider", {}, InvalidArgument, "give a rate"),
        ("provider", {"rate": 0}, InvalidArgument, "rate: .*pause"),
        ("provider", {"rate": "10/x"}, InvalidArgument, "rate: '10/x'"),
        ("provider", {"max_concurrency": 0}, InvalidArgument, "max_concurrency: 0"),
        ("provider", {"rate": 1, "key": "acme"}, InvalidArgument, "key: .*has no keys"),
        ("pair", {"rate": 1, "key": "acme"}, InvalidArgument, "key: .*give 2 values"),
    ],
)
def test_a_wrong_change_is_refused(app, name, values, error, message):
    app.task(limits=[PROVIDER, Limit("pair", rate=1, by=("customer", "text"))])(summarize)
    app.task(name="plain", rate_limit=1)(translate)
    with pytest.raises(error, match=message):
        app.operations.limits.set(name, **values)
    assert not any(status.use.is_overridden or status.keys for status in app.operations.limits.list())


@pytest.mark.parametrize(
    "settings",
    [
        {"task_hidden_arguments": ["customer"]},
        {"encryption_digest_key": "s" * 32},
        {"encryption_keys": [Fernet.generate_key()]},
    ],
    ids=["hidden", "keyed", "encrypted"],
)
def test_a_hidden_key_is_neither_stored_nor_shown(app, settings):
    app.conf.update(settings)
    task = app.task(limits=[PER_CUSTOMER])(summarize)
    with Sandbox(app) as sandbox:
        app.operations.limits.set("per customer", rate="1/s", key="acme")
        for result in [task.delay("acme"), task.delay("acme")]:
            result.get()
        assert start_times(sandbox) == [0, 1]
        (use,) = app.operations.limits.get("per customer").keys
        assert (use.key, use.rate, use.is_overridden) == (None, "1/s", True)
        store = app._celeriac.state_store.open("the test")
        keys = list(store.scan("limit:"))
        assert keys
        assert "acme" not in repr([keys, store.get_many(keys)])


def test_the_command_shows_and_changes_limits(app, capsys):
    app.task(limits=[PROVIDER, Limit("pair", rate=1, by=("customer", "text"))])(summarize)

    def run(*words):
        code = main(["limits", *words], app=app)
        output = capsys.readouterr()
        return code, output.out + output.err

    assert run("set", "pair", "--key", "acme", "--key", "7", "--rate", "600/m", "--max-concurrency", "3")[0] == 0
    assert app.operations.limits.use("pair", ("acme", 7)).max_concurrency == 3
    assert '["acme","7"]' in run("show", "pair")[1]
    assert [status["name"] for status in json.loads(run("--json")[1])] == ["pair", "provider"]
    assert run("--json", "list") == run("--json")
    assert json.loads(run("--json", "show", "pair")[1])["name"] == "pair"
    assert "Single keys keep their own changes" in run("reset", "pair")[1]
    assert "changed" not in run("reset", "pair", "--key", "acme", "--key", "7")[1]
    code, text = run("set", "pair", "--key", "tenant=acme", "--key", "7", "--rate", "1/m")
    assert code != 0
    assert "does not apply by tenant" in text
    code, text = run("set", "provider", "--max-concurrency", "many")
    assert code != 0
    assert "'many' is not a whole number" in text


@pytest.mark.parametrize(
    ("by", "named", "plain"),
    [
        ("customer", "customer=acme", "acme"),
        ("customer", 'customer="Acme Ltd"', "Acme Ltd"),
        ("customer", {"customer": 7}, 7),
        ("customer", "customer=YWNtZQ==", "YWNtZQ=="),
        (("customer", "text"), "text=7 customer=acme", ("acme", 7)),
        (("customer", "text"), ("text=7", "customer=acme"), ("acme", 7)),
        (("customer", "text"), {"text": 7, "customer": "acme"}, ("acme", 7)),
    ],
)
def test_a_key_can_name_its_parameters(app, by, named, plain):
    app.task(limits=[Limit("keyed", rate=1, by=by)])(summarize)
    limits = app.operations.limits

    limits.set("keyed", max_concurrency=3, key=named)
    assert limits.use("keyed", plain).max_concurrency == 3
    assert limits.use("keyed", named).max_concurrency == 3
    assert limits.reset("keyed", key=named)
    assert limits.use("keyed", plain).max_concurrency is None


@pytest.mark.parametrize("key", ["customer=acme", "customer=Acme Ltd text=7", ("customer=acme", "7")])
def test_a_key_that_names_a_parameter_must_name_all(app, key):
    app.task(limits=[Limit("pair", rate=1, by=("customer", "text"))])(summarize)
    with pytest.raises(InvalidArgument, match="customer=VALUE text=VALUE"):
        app.operations.limits.set("pair", rate=2, key=key)
