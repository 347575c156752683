"""Output streams and custom states, in the sandbox and in eager mode."""

import asyncio
import itertools
from contextlib import nullcontext, suppress

import pytest
from cryptography.fernet import Fernet

from celeriac import Celeriac, durable, emit, group
from celeriac.exceptions import EncodeError, Ignore, ImproperlyConfigured
from celeriac.exceptions import TimeoutError as ResultTimeout
from celeriac.testing import Sandbox

RETRIED = {"autoretry_for": (KeyError,), "max_retries": 3}


def shown(events):
    """Return what a reader is left with, and what it has discarded."""
    values = {}
    discarded = []
    for event in events:
        discarded += [values.pop(offset) for offset in event.discarded]
        if event.kind != "discard":
            values[event.offset] = event.value if event.kind == "value" else f"<{event.value}>"
    return [*values.values()], discarded


def stream_keys(app):
    return [*app._celeriac.state_store.open("a test").scan("stream")]


def fail_once(did, name="failure"):
    if name not in did:
        did(name, KeyError())


@pytest.fixture(params=["sandbox", "encrypted", "eager", "stored eager"])
def mode(request, app):
    if request.param == "encrypted":
        app.conf.update(encryption_keys=[Fernet.generate_key()], result_serializer="encrypted")
    is_eager = request.param.endswith("eager")
    app.conf.update(task_always_eager=is_eager, task_store_eager_result=request.param == "stored eager")
    with nullcontext() if is_eager else Sandbox(app):
        yield


@pytest.fixture
def say(app):
    @app.task
    def say(*values):
        for value in values:
            emit(value)

    return say


def test_a_stream_is_read_from_any_offset_by_both_readers(mode, say):
    values = ["a", None, {"b": [1]}, b"c"]

    async def read(result, after):
        return [event async for event in result.astream(after, timeout=60)]

    result = say.delay(*values)
    for after in range(6):
        events = asyncio.run(read(result, after))
        assert [(event.offset, event.value) for event in events] == [*enumerate(values, 1)][after:]
        assert [*result.stream(after)] == events
    assert shown((say.si(1) | say.si(2)).delay().stream()) == ([2], [])
    assert not [*say.delay().stream()]


def test_a_retry_is_marked_and_a_failure_ends_the_stream_after_its_hook(app, mode):
    @app.task(bind=True, autoretry_for=(KeyError,), max_retries=1, on_failure=lambda *_: emit("sorry"))
    def flaky(self):
        emit(self.request.retries)
        raise KeyError

    result = flaky.delay()
    assert shown(result.stream()) == ([1, "sorry"], [0])
    assert isinstance(result.get(propagate=False), KeyError)


def test_only_the_repeated_one_of_parallel_steps_is_discarded(app, mode, did):
    async def work(name):
        emit(f"{name}1")
        await asyncio.sleep(0)
        if name == "b":
            fail_once(did)
        emit(f"{name}2")

    async def branch(name):
        emit(f"{name}0")
        await durable.astep(name, work, name)
        emit(f"{name}3")

    @app.task(durable=True, **RETRIED)
    async def agent():
        emit("start")
        await asyncio.gather(branch("a"), branch("b"))
        emit("joined")
        await durable.asleep("pause", 1)
        emit("end")

    events = [*agent.delay().stream()]
    (start, *middle, joined, end), discarded = shown(events)
    assert (start, joined, end, discarded) == ("start", "joined", "end", ["b1"])
    assert sorted(middle, key=lambda text: text[0]) == ["a0", "a1", "a2", "a3", "b0", "b1", "b2", "b3"]
    assert [event.value for event in events if event.source == "a"] == ["a1", "a2"]


def test_a_loop_keeps_the_values_of_its_finished_items(app, mode, did):
    def items(cursor):
        for number in range(cursor or 0, 4):
            emit(number)
            if number == 2:
                fail_once(did)
            yield number + 1

    @app.task(durable=True, **RETRIED)
    def agent():
        durable.loop("items", items)

    assert shown(agent.delay().stream()) == ([0, 1, 2, 3], [2])


@pytest.mark.slow
def test_the_retry_of_a_call_discards_what_its_failed_tasks_have_written(app, mode, did):
    @app.task
    def tool(run_id, name):
        emit(name, task_id=run_id)
        if name == "b":
            fail_once(did)

    @app.task(bind=True, durable=True, autoretry_for=(KeyError,))
    def agent(self):
        durable.call("tools", group(tool.si(self.request.id, name) for name in "abc"))

    values, discarded = shown(agent.delay().stream())
    assert (sorted(values), discarded) == (["a", "b", "c"], ["b"])


@pytest.mark.parametrize(
    ("point", "discarded"),
    [("before_record", ["step"]), ("after_record", []), ("after_body", []), ("before_commit", [])],
)
def test_a_replay_after_a_crash_adds_nothing(app, sandbox, point, discarded):
    @app.task(durable=True)
    def agent():
        emit("before")
        durable.step("work", emit, "step")
        emit("after")
        durable.sleep("pause", 60)
        emit("end")

    sandbox.crash_at(point, agent)
    assert shown(agent.delay().stream()) == (["before", "step", "after", "end"], discarded)


def test_a_repeated_body_replaces_its_values_from_the_first_that_differs(app, sandbox, did):
    @app.task(durable=True, **RETRIED)
    def agent():
        for value in ("same", len(did), "last"):
            emit(value)
        fail_once(did)

    assert shown(agent.delay().stream()) == (["same", 1, "last"], [0, "last"])


@pytest.mark.parametrize("place", ["task", "step", "body"])
def test_an_applied_task_is_repeated_with_the_code_around_it(app, mode, did, place):
    @app.task
    def tool(run_id):
        emit("tool", task_id=run_id)

    def ask(run_id):
        emit("start")
        tool.apply([run_id])
        emit("end")
        fail_once(did)

    @app.task(bind=True, durable=place != "task", **RETRIED)
    def agent(self):
        return durable.step("ask", ask, self.request.id) if place == "step" else ask(self.request.id)

    assert shown(agent.delay().stream())[0] == ["start", "tool", "end"]


@pytest.mark.slow
@pytest.mark.parametrize("preface", [[], ["preface"]])
def test_a_replacement_follows_only_the_last_attempt(app, mode, did, preface):
    @app.task
    def fallback():
        emit("whole")

    @app.task(bind=True, **RETRIED)
    def answer(self):
        for value in preface if did else ["partial"]:
            emit(value)
        fail_once(did)
        return self.replace(fallback.s())

    assert shown(answer.delay().stream()) == ([*preface, "whole"], ["partial"])


def test_a_finally_clause_emits_once(app, sandbox):
    @app.task(durable=True)
    def agent():
        try:
            durable.sleep("first", 60)
            durable.sleep("second", 60)
        finally:
            emit("end")

    assert shown(agent.delay().stream()) == (["end"], [])


@pytest.mark.parametrize(("fails", "values"), [(True, ["<expired>", "second"]), (False, ["<expired>"])])
def test_a_journal_that_outlasts_its_stream_leaves_a_gap(app, did, fails, values):
    app.conf.result_expires = 600

    @app.task(durable=True)
    def agent():
        durable.step("first", emit, "first")
        durable.sleep("pause", 1)
        if fails:
            fail_once(did)
        emit("second")

    with Sandbox(app) as sandbox:
        task_id = agent.delay().id
        sandbox.advance(700)
        if fails:
            app.operations.failures.retry(task_id)
        else:
            agent.apply_async(task_id=task_id)
        assert shown(app.AsyncResult(task_id).stream()) == (values, [])


@pytest.mark.parametrize("options", [{"unique_for": 600}, {"debounce": 5}])
def test_calls_that_share_a_run_each_have_its_stream(app, sandbox, did, options):
    @app.task(**options, **RETRIED)
    def answer():
        emit(len(did))
        fail_once(did)

    first = answer.apply_async(task_id="first", link_error=answer.si())
    sandbox.advance(10)
    second = answer.apply_async(task_id="second")
    sandbox.advance(500)
    assert shown(first.stream()) == ([1], [0])
    first.forget()
    assert shown(second.stream())[0] == [1]


def test_a_stream_is_bounded(app, say):
    app.conf.result_stream_bytes_max = 2000
    with Sandbox(app):
        result = say.delay(*range(1000))
        (*values, gap), _ = shown(result.stream())
        assert (values, gap, result.state) == ([*range(len(values))], "<limit>", "SUCCESS")
        assert 5 < len(stream_keys(app)) < 20
        with pytest.raises(EncodeError, match="result_stream_bytes_max"):
            say.delay("x" * 2000).get()


def test_mistakes_are_refused_at_once(app, sandbox, say):
    @app.task
    def careless():
        with pytest.raises(EncodeError):
            emit(object())
        with pytest.raises(ValueError, match="task_id"):
            emit(1, task_id="")
        say("as a function")

    @app.batch_task(size=1, wait=1)
    def batch(items):
        emit(items)

    assert shown(careless.delay().stream()) == (["as a function"], [])
    say("nowhere")
    with pytest.raises(RuntimeError, match="batch task"):
        batch.delay(1).get()
    with pytest.raises(RuntimeError, match="needs a running task"):
        emit(1)
    with pytest.raises(ValueError, match="after"):
        next(say.delay().stream(-1))
    with pytest.raises(ValueError, match="ignore_result"):
        next(say.apply_async(ignore_result=True).stream())
    with pytest.raises(ResultTimeout):
        next(say.apply_async(countdown=60).stream(timeout=5))
    with pytest.raises(ResultTimeout):
        next(say.AsyncResult("unknown").stream(timeout=5))


def test_only_an_eager_stream_works_without_a_state_store():
    app = Celeriac("bare", broker="amqp://127.0.0.1:1", backend="rpc://", set_as_current=False)

    @app.task
    def say(task_id):
        emit("a", task_id=task_id)

    assert shown(say.apply([None]).stream()) == (["a"], [])
    with pytest.raises(ImproperlyConfigured, match="state_backend"):
        say.apply(["other"]).get()


@pytest.mark.parametrize(
    ("settings", "decrypts", "value"),
    [
        ({"result_serializer": "pickle", "result_accept_content": ["pickle"]}, True, "<unreadable>"),
        ({"task_serializer": "encrypted"}, True, "secret"),
        ({"task_serializer": "encrypted"}, False, "<encrypted>"),
    ],
)
def test_a_view_neither_unpickles_nor_shows_what_is_hidden(app, say, settings, decrypts, value):
    app.conf.update(settings)
    is_encrypted = "task_serializer" in settings
    if is_encrypted:
        app.conf.update(encryption_keys=[Fernet.generate_key()], accept_content=["encrypted"])
    with Sandbox(app):
        result = say.delay("secret")
        assert shown(result.stream()) == (["secret"], [])
        reader = app.operations.without_pickle.results.stream(result.id, decrypts=decrypts)
        assert shown(reader.read()) == ([value], [])
        pages = app._celeriac.state_store.open("a test").get_many(stream_keys(app))
        assert (b"secret" in b"".join(pages)) != is_encrypted


def test_a_stream_goes_with_its_result(app, sandbox, say):
    forgotten = say.delay(*range(300))
    assert shown(forgotten.stream()) == ([*range(300)], [])
    forgotten.forget()
    assert not stream_keys(app)
    result = say.delay(1)
    sandbox.advance("23 hours")
    assert shown(result.stream()) == ([1], [])
    sandbox.advance("2 hours")
    assert not stream_keys(app)


@pytest.mark.slow
@pytest.mark.parametrize("is_revoked", [False, True])
@pytest.mark.parametrize("is_called", [False, True])
def test_the_output_of_a_durable_task_outlasts_its_wait_but_not_its_result(app, is_called, is_revoked):
    app.conf.result_expires = 600

    @app.task(bind=True)
    def ask(self, run_id):
        emit("may I?", task_id=run_id)
        self.update_state(run_id, "ASKING")

    @app.task(bind=True, durable=True)
    def agent(self):
        if is_called:
            durable.call("ask", ask.s(self.request.id))
        else:
            durable.step("ask", ask, self.request.id)
        durable.wait_for("approval", str)

    with Sandbox(app) as sandbox:
        result = agent.delay()
        assert next(result.stream()).value == "may I?"
        sandbox.advance("40 days")
        assert result.state == "ASKING"
        if is_revoked:
            result.revoke(terminate=True)
        else:
            result.notify("approval", "yes")
        assert shown(result.stream()) == (["may I?"], [])
        sandbox.advance(601)
        assert not stream_keys(app)


@pytest.mark.parametrize("track_started", [False, True])
def test_a_replay_shows_no_old_state_and_restores_the_current_one(app, sandbox, did, track_started):
    @app.task(bind=True, durable=True, track_started=track_started)
    def agent(self):
        for state in ("FIRST", "SECOND"):
            self.update_state(state=state)
            did(app.AsyncResult(self.request.id).state)
            durable.sleep("pause", 60)
        durable.wait_for("approval", str)

    result = agent.delay()
    sandbox.advance("1 hour")
    assert [state for state, _ in itertools.groupby(did) if state != "STARTED"] == ["FIRST", "SECOND"]
    assert result.state == "SECOND"


@pytest.mark.parametrize("track_started", [False, True])
def test_the_progress_of_a_step_outlasts_a_replay(app, sandbox, track_started):
    @app.task(bind=True, durable=True, track_started=track_started)
    def agent(self):
        self.progress(0)
        durable.step("work", self.progress, 1)
        durable.sleep("pause", 60)
        durable.wait_for("approval", str)

    result = agent.delay()
    sandbox.advance("1 hour")
    assert result.info["done"] == 1


@pytest.mark.parametrize("place", ["body", "in step", "around step", "around sleep"])
def test_a_task_that_will_go_on_stores_no_final_state(app, sandbox, did, place):
    def ask():
        if not did:
            did("asked")
            raise agent.retry(countdown=60)

    def give_up_after(function, *args):
        with suppress(BaseException):
            return function(*args)
        agent.update_state(state="SUCCESS", meta="fallback")
        raise Ignore

    calls = {
        "body": lambda: give_up_after(ask),
        "in step": lambda: durable.step("ask", give_up_after, ask),
        "around step": lambda: give_up_after(durable.step, "ask", ask),
        "around sleep": lambda: give_up_after(durable.sleep, "pause", 60),
    }

    @app.task(durable=True)
    def agent():
        calls[place]()
        return "answer"

    assert agent.delay().get() == "answer"


@pytest.mark.parametrize("final_state", ["FAILURE", "REVOKED"])
def test_only_a_new_run_of_a_task_replaces_its_final_state_with_progress(app, sandbox, final_state):
    @app.task(bind=True)
    def report(self):
        self.update_state("job", "WRITING")
        return app.AsyncResult("job").state

    app.backend.store_result("job", KeyError(), final_state)
    assert report.delay().get() == final_state
    result = report.apply_async(task_id="job")
    sandbox.drain()
    assert result.get() == "WRITING"


def test_a_retry_by_hand_continues_the_stream_and_takes_progress_again(app, sandbox, did):
    @app.task(bind=True)
    def tool(self, run_id):
        emit(len(did), task_id=run_id)
        self.update_state(run_id, "WRITING")
        did(app.AsyncResult(run_id).state)
        fail_once(did)

    @app.task(bind=True, durable=True)
    def agent(self):
        emit("start")
        durable.call("tool", tool.s(self.request.id))
        durable.wait_for("approval", str)

    result = agent.delay()
    assert isinstance(result.get(propagate=False), KeyError)
    app.operations.failures.retry(result.id)
    sandbox.advance("3 days")
    assert did == ["WRITING", "failure", "WRITING"]
    result.notify("approval", "yes")
    assert shown(result.stream()) == (["start", 2], [0])


def fail_after_output(did, task_id=None):
    """Emit a value and fail in the first attempt, and do nothing in later ones."""
    if not did:
        emit("partial", task_id=task_id)
    fail_once(did)


def task_with_failure(app, did, place, **options):
    """Return a task that has `fail_after_output` at this place."""

    def items(cursor):
        yield 1
        fail_after_output(did)

    @app.task(durable=place == "durable member", **({} if place == "call" else options))
    def member(run_id):
        if durable.in_body():
            return durable.step("work", fail_after_output, did, run_id)
        return fail_after_output(did, run_id)

    @app.task(bind=True, durable=place != "task", **options)
    def agent(self):
        if place == "step":
            durable.step("work", fail_after_output, did)
        elif place == "loop":
            durable.loop("work", items)
        elif place in ("call", "member", "durable member"):
            durable.call("work", member.s(self.request.id))
        else:
            fail_after_output(did)
        if place == "before a step":
            durable.step("last", int)

    return agent


PLACES = ["task", "body", "before a step", "step", "loop", "call", "member", "durable member"]


@pytest.mark.slow
@pytest.mark.parametrize("place", PLACES)
def test_a_retry_that_emits_nothing_discards_the_failed_attempt(app, mode, did, place):
    result = task_with_failure(app, did, place, **RETRIED).delay()
    assert shown(result.stream()) == ([], ["partial"])
    assert result.successful()


@pytest.mark.parametrize("place", PLACES)
def test_a_failed_attempt_keeps_its_output_until_it_is_retried_by_hand(app, sandbox, did, place):
    result = task_with_failure(app, did, place).delay()
    assert shown(result.stream()) == (["partial"], [])
    app.operations.failures.retry(result.id)
    assert shown(app.AsyncResult(result.id).stream()) == ([], ["partial"])


def test_a_step_that_emits_nothing_after_a_crash_discards_the_lost_attempt(app, sandbox):
    attempts = itertools.count()

    @app.task(durable=True)
    def agent():
        durable.step("first", emit, "kept")
        durable.step("work", lambda: next(attempts) or emit("partial"))

    sandbox.crash_at("before_record", agent, step="work")
    events = [*agent.delay().stream()]
    assert shown(events) == (["kept"], ["partial"])
    assert events[-1].source == "work"


def test_a_failed_step_that_the_retry_passes_over_is_discarded(app, sandbox, did):
    @app.task(durable=True)
    def agent():
        durable.step("repaired" if did else "broken", emit if did else fail_after_output, "whole" if did else did)

    result = agent.delay()
    sandbox.drain()
    app.operations.failures.retry(result.id)
    assert shown(result.stream()) == (["whole"], ["partial"])


@pytest.mark.parametrize("crash_point", [None, "before_record", "after_record"])
@pytest.mark.parametrize("is_member_durable", [False, True])
def test_a_retry_from_a_step_discards_the_output_of_the_dropped_steps(
    app, sandbox, did, is_member_durable, crash_point
):
    @app.task(durable=is_member_durable)
    def member(run_id, price):
        emit(f"member {price}", task_id=run_id)

    def pay(price):
        emit(f"pay {price}")
        fail_once(did)

    @app.task(bind=True, durable=True)
    def agent(self):
        durable.step("greet", emit, "hello")
        emit("asking")
        price = durable.step("quote", lambda: 70 if did else 100)
        durable.step(f"step {price}", emit, f"step {price}")
        durable.call(f"call {price}", member.s(self.request.id, price))
        emit(f"body {price}")
        durable.step(f"pay {price}", pay, price)

    def output_for(price):
        return [f"{writer} {price}" for writer in ("step", "member", "body", "pay")]

    result = agent.delay()
    sandbox.drain()
    app.operations.durable.retry(result.id, from_step="quote")
    if crash_point:
        sandbox.crash_at(crash_point, agent, step="quote")
    assert shown(result.stream()) == (["hello", "asking", *output_for(70)], output_for(100))
