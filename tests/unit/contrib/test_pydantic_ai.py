"""Agents of Pydantic AI as durable tasks, in the sandbox. tests/integration/contrib has the kills and revocations."""

import asyncio
import itertools
import time

import pytest

pytest.importorskip("pydantic_ai", reason="Pydantic AI needs Python 3.11")

from pydantic_ai import (
    Agent,
    BinaryContent,
    BinaryImage,
    FilePart,
    FunctionToolset,
    ImageUrl,
    ModelMessage,
    ModelRequest,
    ModelResponse,
    RequestUsage,
    TextPart,
    ToolCallPart,
    ToolReturnPart,
    UserError,
    UserPromptPart,
)
from pydantic_ai.models.function import FunctionModel

from celeriac import Celeriac, Limit, durable
from celeriac._core.wire.codec.codec import codec_of
from celeriac.contrib.pydantic_ai import CeleriacDurability
from celeriac.testing import Sandbox

PNG = b"\x89PNG\xff\x00"


@pytest.fixture
def app():
    with Celeriac("agents", set_as_current=False) as app:
        yield app


@pytest.fixture(autouse=True)
def sandbox(app):
    with Sandbox(app) as sandbox:
        yield sandbox


@pytest.fixture
def prompts():
    """The prompts that the model of `echo` has got."""
    return []


@pytest.fixture
def echo(prompts):
    async def reply(messages, _info):
        prompts.append(messages[-1].parts[-1].content)
        return ModelResponse([TextPart(messages[0].parts[-1].content)])

    return Agent(FunctionModel(reply), name="echo", capabilities=[CeleriacDurability()])


def agent_that_calls(*turns, tools=()):
    """Return an agent whose model calls the tools that each turn names, and then answers "done"."""

    async def reply(messages, _info):
        turn = len(messages) // 2
        if turn == len(turns):
            return ModelResponse([TextPart("done")])
        return ModelResponse([ToolCallPart(name, {}, f"call-{at}") for at, name in enumerate(turns[turn])])

    return Agent(FunctionModel(reply), name="support", tools=tools, capabilities=[CeleriacDurability()])


def outcome_of(app, body):
    """Run a body as a durable task that is replayed at its end, and return its value or its error."""

    @app.task(durable=True)
    async def task():
        value = await body()
        await durable.asleep("replay", 1)
        return value

    return task.delay().get(propagate=False)


async def in_sequence(*runs):
    return [await run() for run in runs]


async def at_once(*runs):
    return await asyncio.gather(*(run() for run in runs))


IN_EACH_WAY = pytest.mark.parametrize("run_all", [in_sequence, at_once])


def asking(agent, prompt, **options):
    async def ask():
        return (await agent.run(prompt, **options)).output

    return ask


@IN_EACH_WAY
def test_runs_without_labels_get_their_own_answers_once(app, echo, prompts, run_all):
    tickets = ["ann", "bob", "ann"]
    assert outcome_of(app, lambda: run_all(*(asking(echo, ticket) for ticket in tickets))) == tickets
    assert sorted(prompts) == sorted(tickets)


@IN_EACH_WAY
def test_a_prompt_may_differ_in_a_replay(app, echo, prompts, run_all):
    clock = itertools.count()
    answers = outcome_of(app, lambda: run_all(*(asking(echo, f"{name} at {next(clock)}") for name in ("ann", "bob"))))
    assert answers == sorted(prompts) == ["ann at 0", "bob at 1"]


@IN_EACH_WAY
@pytest.mark.parametrize("is_in_history", [False, True])
def test_prompts_that_have_changed_places_need_labels(app, echo, prompts, run_all, is_in_history):
    orders = iter([["ann", "bob"], ["bob", "ann"]])

    def run_for(ticket):
        if is_in_history:
            return asking(echo, None, message_history=[ModelRequest([UserPromptPart(ticket)])])
        return asking(echo, ticket)

    error = outcome_of(app, lambda: run_all(*map(run_for, next(orders))))
    assert isinstance(error, durable.JournalMismatch)
    assert 'metadata={"celeriac_label": ticket.id}' in str(error)
    assert len(prompts) == 2


def test_prompts_that_have_changed_places_under_one_label_stop_the_task(app, echo):
    orders = iter([["ann", "bob"], ["bob", "ann"]])

    def body():
        return in_sequence(*(asking(echo, ticket, metadata={"celeriac_label": "acme"}) for ticket in next(orders)))

    assert isinstance(outcome_of(app, body), durable.JournalMismatch)


@IN_EACH_WAY
def test_runs_with_labels_may_come_in_any_order(app, echo, prompts, run_all):
    orders = iter([["ann", "bob#2", "c\n" * 200], ["c\n" * 200, "bob#2", "ann"]])

    async def body():
        tickets = next(orders)
        runs = [asking(echo, ticket, metadata={"celeriac_label": ticket}) for ticket in tickets]
        return await run_all(*runs) == tickets

    assert outcome_of(app, body) is True
    assert len(prompts) == 3


def test_a_run_that_continues_may_have_the_same_label(app, echo, prompts):
    runs = [asking(echo, prompt, metadata={"celeriac_label": 7}) for prompt in ("first", "second")]
    assert outcome_of(app, lambda: in_sequence(*runs)) == prompts == ["first", "second"]


def test_a_label_whose_text_may_change_is_refused(app, echo):
    error = outcome_of(app, asking(echo, "ann", metadata={"celeriac_label": object()}))
    assert isinstance(error, TypeError)
    assert "celeriac_label must be a str" in str(error)


def test_outside_a_durable_task_the_agent_runs_as_usual(echo):
    assert asyncio.run(asking(echo, "ann")()) == "ann"


@pytest.mark.parametrize("is_coroutine", [False, True])
def test_a_tool_ends_and_is_recorded_although_its_neighbour_fails(app, sandbox, is_coroutine):
    events = []

    def refund():
        events.append("begun")
        while "failed" not in events:
            time.sleep(0.001)
        time.sleep(0.05)  # leaves time for the cancellation
        events.append("paid")

    async def refund_on_loop():
        await asyncio.to_thread(refund)

    async def look_up():
        if "failed" not in events:
            while not events:  # noqa: ASYNC110 - a thread appends
                await asyncio.sleep(0.001)
            events.append("failed")
            raise ConnectionError

    tool = refund_on_loop if is_coroutine else refund
    agent = agent_that_calls([tool.__name__, "look_up"], tools=[tool, look_up])

    @app.task(durable=True)
    async def answer():
        return (await agent.run("Refund")).output

    result = answer.delay()
    assert isinstance(result.get(propagate=False), ConnectionError)
    app.operations.failures.retry(result.id)
    sandbox.drain()
    assert app.AsyncResult(result.id).get() == "done"
    assert events == ["begun", "failed", "paid"]


@pytest.mark.parametrize("is_coroutine", [False, True])
def test_each_call_of_a_tool_has_a_key_that_outlasts_a_crash(app, sandbox, is_coroutine):
    keys = []

    def refund():
        keys.append(durable.key())

    async def refund_on_loop():
        refund()

    tool = refund_on_loop if is_coroutine else refund
    name = tool.__name__
    agent = agent_that_calls([name], [name, name], tools=[tool])
    sandbox.crash_at("before_record", step=f"support(1)__function_toolset__<agent>.call_tool:{name}:call-0")

    assert outcome_of(app, lambda: in_sequence(asking(agent, "ann"), asking(agent, "bob"))) == ["done", "done"]
    assert keys[0] == keys[1]
    assert (len(keys), len(set(keys))) == (7, 6)


def test_a_toolset_of_a_run_is_refused_because_a_replay_would_call_it_again(app):
    def refund():
        pytest.fail("it is no step")

    error = outcome_of(app, asking(agent_that_calls(["refund"]), "ann", toolsets=[FunctionToolset([refund])]))
    assert isinstance(error, UserError)


@pytest.mark.parametrize(
    ("budget", "wait_s"), [(None, 0), (Limit("model", rate="6/m"), 10), (Limit("model", rate="1/s", cost="tokens"), 30)]
)
def test_a_budget_counts_requests_or_the_tokens_that_the_model_reports(app, sandbox, budget, wait_s):
    times = []

    async def reply(_messages, _info):
        times.append(sandbox.clock.wall())
        return ModelResponse([TextPart("done")], usage=RequestUsage(input_tokens=20, output_tokens=10))

    agent = Agent(FunctionModel(reply), name="support", capabilities=[CeleriacDurability(budget)])
    outcome_of(app, lambda: in_sequence(asking(agent, "ann"), asking(agent, "bob")))
    assert times[1] - times[0] == pytest.approx(wait_s, abs=2)


@pytest.mark.parametrize(
    ("budget", "error"),
    [
        ("6/m", TypeError),
        (Limit("a", rate="6/m", by="user"), ValueError),
        (Limit("a", rate="6/m", cost="n"), ValueError),
    ],
)
def test_a_budget_that_cannot_be_charged_is_refused(budget, error):
    with pytest.raises(error, match=r"budget .* give one such as Limit"):
        CeleriacDurability(budget)


HISTORIES = {
    "tool": [
        ModelResponse([ToolCallPart("look_up", {"order": 7}, "a")]),
        ModelRequest([ToolReturnPart("look_up", {"item": "teapot"}, "a")]),
    ],
    "files": [
        ModelRequest([UserPromptPart(["See", BinaryContent(PNG, media_type="application/pdf")])]),
        ModelRequest([UserPromptPart([BinaryContent(b"text", media_type="text/plain"), ImageUrl("http://a/b.png")])]),
        ModelResponse([FilePart(BinaryImage(PNG, media_type="image/png"))]),
        ModelRequest([ToolReturnPart("scan", BinaryContent(PNG, media_type="application/pdf"), "a")]),
    ],
}


@pytest.mark.parametrize("name", HISTORIES)
def test_a_history_is_an_argument_the_value_of_a_step_and_a_result(app, name):
    def load() -> list[ModelMessage]:
        return HISTORIES[name]

    @app.task(durable=True)
    def talk(history: list[ModelMessage]) -> list[ModelMessage]:
        assert history == HISTORIES[name]
        assert durable.step("load", load) == history
        return history

    assert talk.delay(HISTORIES[name]).get() == HISTORIES[name]


def test_an_image_arrives_as_the_subclass_that_pydantic_ai_chooses(app):
    @app.task
    def same(history: list[ModelMessage]) -> list[ModelMessage]:
        return history

    (message,) = same.delay([ModelRequest([UserPromptPart([BinaryContent(PNG, media_type="image/png")])])]).get()
    assert message.parts[0].content == [BinaryImage(PNG, media_type="image/png")]


def test_the_error_about_a_history_fits_on_a_screen_and_names_the_field():
    with pytest.raises(ValueError, match=r"^the value\[0\]\.parts\[0\]\.content") as caught:
        codec_of(list[ModelMessage]).load(
            [{"kind": "request", "parts": [{"part_kind": "user-prompt", "content": [7]}]}]
        )
    assert len(str(caught.value)) < 500
