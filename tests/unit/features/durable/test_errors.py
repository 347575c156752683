"""The error of a durable call reaches the same ``except`` clause in each run, or the task fails."""

import importlib
import sys
from contextlib import nullcontext, suppress

import pytest

from celeriac import durable
from celeriac.exceptions import DecodeError, EncodeError
from support.raised_errors import ERRORS, assert_same_error, new_s3_exceptions, no_such_key

DECLINED = "class CardRefused(ValueError): pass\n"


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "serializer"), [("step", "json"), ("step", "pickle"), ("call", "json")])
@pytest.mark.parametrize("name", ERRORS)
def test_an_error_is_the_same_in_the_first_run_and_in_the_replay(app, sandbox, name, kind, serializer):
    app.conf.update(result_serializer=serializer, result_accept_content=["json", serializer])
    original = ERRORS[name]()
    caught = []

    def fail():
        error = ERRORS[name]()
        raise error

    child = app.task(fail)

    @app.task(durable=True)
    def task():
        try:
            getattr(durable, kind)("charge", fail if kind == "step" else child.s())
        except type(original) as error:
            caught.append(error)
        durable.sleep("nap", 1)

    task.delay().get()
    assert len(caught) == 2
    for error in caught:
        assert_same_error(error, original)
        assert getattr(error, "status", None) == getattr(original, "status", None)


@pytest.fixture
def deploy(tmp_path, monkeypatch):
    """A function that replaces the modules of a project, and unloads their classes as a restart does."""

    def replace_modules(**sources):
        for path in tmp_path.glob("*.py"):
            # Renaming does not depend on when a class is collected.
            for value in getattr(sys.modules.pop(path.stem, None), "__dict__", {}).values():
                if isinstance(value, type):
                    value.__qualname__ = "Unloaded"
            path.unlink()
        for name, source in sources.items():
            (tmp_path / f"{name}.py").write_text(source)
        importlib.invalidate_caches()

    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield replace_modules
    replace_modules()


def refused_class():
    return importlib.import_module("card_errors").CardRefused


def charge():
    raise refused_class()("no funds")


def start_order(app, sandbox, did, caught_class, kind="def"):
    """Return the result of a task that has caught an error, and waits for the event `go`."""

    def blocking():
        try:
            durable.step("charge", charge)
        except caught_class():
            durable.step("refund", did, "refund")
        except Exception:
            durable.step("other", did, "other")
        durable.wait_for("go")

    async def coroutine():
        try:
            await durable.astep("charge", charge)
        except caught_class():
            await durable.astep("refund", did, "refund")
        await durable.await_for("go")

    result = app.task(durable=True)(blocking if kind == "def" else coroutine).delay()
    sandbox.drain()
    assert did == ["refund"]
    return result


@pytest.mark.parametrize("kind", ["def", "async def"])
@pytest.mark.parametrize("caught_class", [refused_class, lambda: ValueError], ids=["loaded by the clause", "base"])
def test_a_replay_that_has_not_loaded_the_class_takes_the_same_branch(app, sandbox, did, deploy, caught_class, kind):
    deploy(card_errors=DECLINED)
    result = start_order(app, sandbox, did, caught_class, kind)
    deploy(card_errors=DECLINED)
    result.notify("go")
    assert (result.get(), did) == (None, ["refund"])
    assert ("card_errors" in sys.modules) == (caught_class is refused_class)


LOCAL = f"def make():\n    {DECLINED}    return CardRefused\nCardRefused = make()"
WITH_MEMBER = DECLINED.replace("pass", "code = 402")


@pytest.mark.parametrize(
    ("before", "after", "imported"),
    [
        pytest.param(DECLINED, {"card_errors": "", "new_errors": DECLINED}, ["new_errors"], id="moved"),
        pytest.param(DECLINED, {"card_errors": DECLINED.replace("Card", "")}, ["card_errors"], id="renamed"),
        pytest.param(DECLINED, {"card_errors": "", "new_errors": LOCAL}, ["new_errors"], id="moved into a function"),
        pytest.param(DECLINED, {}, [], id="removed"),
        pytest.param(WITH_MEMBER, {"card_errors": WITH_MEMBER}, [], id="has members"),
    ],
)
def test_a_missing_class_fails_the_task_until_it_has_an_alias(app, sandbox, did, deploy, before, after, imported):
    deploy(card_errors=before)
    result = start_order(app, sandbox, did, refused_class)
    deploy(**after)
    for name in imported:
        importlib.import_module(name)
    result.notify("go")
    with pytest.raises(DecodeError, match=r"step 'charge': its error card_errors\.CardRefused \(no funds\)"):
        result.get()
    deploy(card_errors="from new_errors import CardRefused", new_errors=before)
    refused_class()
    app.operations.failures.retry(result.id)
    sandbox.drain()
    assert (app.AsyncResult(result.id).state, did) == ("SUCCESS", ["refund"])


def test_the_bases_catch_the_error_of_a_call_to_another_code_base(app, sandbox, deploy):
    deploy(card_errors=WITH_MEMBER)
    child = app.task(charge)

    @app.task(durable=True)
    def task():
        if "card_errors" in sys.modules:
            deploy()
        try:
            durable.call("charge", child.s())
        except ValueError as error:
            return repr(error), hasattr(error, "code")

    assert task.delay().get() == ["CardRefused('no funds')", False]


@pytest.mark.parametrize("keeps_session", [True, False])
def test_a_class_that_the_clause_makes_catches_its_error_or_the_task_fails(app, sandbox, did, keeps_session):
    error = no_such_key(new_s3_exceptions())
    sessions = []

    def exceptions():
        if not (sessions and keeps_session):
            sessions.append(new_s3_exceptions())
        return sessions[-1]

    @app.task(durable=True)
    def task():
        try:
            durable.step("read", did, "read", error)
        except exceptions().NoSuchKey:
            durable.step("create", did, "create")
        except Exception:
            durable.step("other", did, "other")

    outcome = task.delay().get(propagate=False)
    if keeps_session:
        assert (outcome, did) == (None, ["read", "create"])
    else:
        assert (type(outcome), did) == (DecodeError, ["read"])
        assert f"botocore.errorfactory.NoSuchKey ({error})" in str(outcome)


@pytest.mark.parametrize("is_caught", [True, False])
def test_the_error_of_a_call_that_cannot_be_sent_is_recorded_like_any_other(app, sandbox, did, is_caught):
    child = app.task(name="child")(lambda value: value)
    arguments = [object()]

    @app.task(durable=True)
    def task():
        with suppress(EncodeError) if is_caught else nullcontext():
            did(durable.call("child", child.s(*arguments)))
        durable.sleep("nap", 60)
        return "done"

    result = task.delay()
    if not is_caught:
        with pytest.raises(EncodeError, match="not JSON serializable"):
            result.get()
        arguments[0] = "repaired"
        app.operations.failures.retry(result.id)
        sandbox.advance(60)
    assert app.AsyncResult(result.id).get() == "done"
    assert did == ([] if is_caught else ["repaired", "repaired"])
