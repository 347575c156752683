"""What a replay of an agent skips or repeats: output functions, changes to `deps`, and the tools of a sub-agent."""

import asyncio
import enum
import itertools
import re
from dataclasses import dataclass, field

import pytest

pytest.importorskip("pydantic_ai", reason="Pydantic AI needs Python 3.11")

from pydantic import BaseModel
from pydantic_ai import (
    Agent,
    ModelResponse,
    ModelRetry,
    PromptedOutput,
    RunContext,
    TextOutput,
    TextPart,
    ToolCallPart,
    ToolOutput,
)
from pydantic_ai.capabilities import ProcessHistory
from pydantic_ai.models.function import FunctionModel

from celeriac import Celeriac, durable
from celeriac._features.durable.rules import admission as admission_rules
from celeriac.contrib.pydantic_ai import CeleriacDurability
from celeriac.testing import Sandbox


@pytest.fixture
def app():
    with Celeriac("agents", set_as_current=False) as app:
        yield app


@pytest.fixture(autouse=True)
def sandbox(app):
    with Sandbox(app) as sandbox:
        yield sandbox


@pytest.fixture
def did():
    return []


def scripted_agent(name, *calls, text="cup", capabilities=(), **options):
    """Return an agent whose model makes these calls at once, each a name and arguments, and then answers."""

    async def reply(messages, info):
        if calls and len(messages) == 1:
            return ModelResponse([ToolCallPart(*call) for call in calls])
        if info.output_tools:
            return ModelResponse([ToolCallPart(info.output_tools[0].name, {"title": text})])
        return ModelResponse([TextPart(text)])

    async def stream(_messages, _info):
        for letter in text:
            yield letter

    model = FunctionModel(reply, stream_function=stream)
    return Agent(model, name=name, capabilities=[*capabilities, CeleriacDurability()], **options)


def send(app, body, **options):
    """Send a durable task that awaits `body`, and is replayed twice afterwards."""

    @app.task(durable=True, shared=False, **options)
    async def task():
        value = await body()
        await durable.asleep("first", 1)
        await durable.asleep("second", 1)
        return value

    return task.delay()


def asking(agent, **options):
    async def ask():
        return (await agent.run("Help", **options)).output

    return ask


def begin_before_the_checks(app, sandbox, monkeypatch, body):
    """Like `send`, for a task that an earlier release has begun."""

    async def wait_first():
        await durable.asleep("deploy", 60)
        return await body()

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(admission_rules, "CHECKS", 0)
        result = send(app, wait_first)
        sandbox.advance(1)
    return result


# Output functions


class Ticket(BaseModel):
    title: str


class Level(str, enum.Enum):
    LOW = "low"


@dataclass
class Cart:
    items: list = field(default_factory=list)
    _prices: dict = field(default_factory=dict)


class PlainCart:
    def __init__(self):
        self.items = []


def in_a_union(function):
    return PromptedOutput([function, Cart])


CHOICE = '{"result": {"kind": "open_ticket", "data": {"title": "cup"}}}'


@pytest.mark.parametrize("is_coroutine", [False, True])
@pytest.mark.parametrize(
    ("mark", "text"),
    [
        (lambda function: function, "cup"),
        (lambda function: [function, str], "cup"),
        (ToolOutput, "cup"),
        (TextOutput, "cup"),
        (PromptedOutput, '{"title": "cup"}'),
        (in_a_union, CHOICE),
    ],
)
def test_an_output_function_runs_once_and_its_value_keeps_its_type(app, did, mark, text, is_coroutine):
    def in_thread(title: str) -> Ticket:
        did.append(title)
        return Ticket(title=title)

    async def on_loop(title: str) -> Ticket:
        return in_thread(title)

    function = on_loop if is_coroutine else in_thread
    function.__name__ = "open_ticket"
    agent = scripted_agent("triage", text=text, output_type=mark(function))
    outputs = []

    async def body():
        outputs.append(await asking(agent)())

    send(app, body).get()
    assert did == ["cup"]
    assert outputs == 3 * [Ticket(title="cup")]


@pytest.mark.parametrize("label", [None, "same"])
def test_each_run_gets_the_value_of_its_own_output_function(app, label):
    numbers = itertools.count(1)

    def open_ticket(title: str):
        return f"{title}-{next(numbers)}"

    ask = asking(scripted_agent("triage", output_type=open_ticket), metadata=label and {"celeriac_label": label})

    async def body():
        return [await ask(), await ask()]

    assert send(app, body).get() == ["cup-1", "cup-2"]


def test_the_steps_of_a_concurrent_run_do_not_count_as_those_of_an_output_function(app, did):
    function_has_begun, step_has_ended = asyncio.Event(), asyncio.Event()

    async def open_ticket(title: str) -> str:
        did.append(title)
        function_has_begun.set()
        await step_has_ended.wait()
        return title

    async def step_beside_it():
        await function_has_begun.wait()
        await durable.astep("beside", did.append, "step")
        step_has_ended.set()

    ask = asking(scripted_agent("triage", output_type=open_ticket))
    send(app, lambda: asyncio.gather(ask(), step_beside_it())).get()
    assert did == ["cup", "step"]


def test_a_streamed_run_records_only_its_final_output(app, did):
    def open_ticket(ctx: RunContext, title: str) -> str:
        if not ctx.partial_output:
            did.append(title)
        return title.upper()

    agent = scripted_agent("triage", output_type=TextOutput(open_ticket))

    async def body():
        async with agent.run_stream("Help") as run:
            return [output async for output in run.stream_output(debounce_by=None)][-1]

    assert send(app, body).get() == "CUP"
    assert did == ["cup"]


def test_a_retry_from_the_request_forgets_the_value_of_the_output_function(app, sandbox, did):
    def open_ticket(title: str) -> int:
        did.append(title)
        return len(did)

    ask = asking(scripted_agent("triage", output_type=open_ticket))

    async def body():
        return 1 / (await ask() - 1)

    result = send(app, body)
    sandbox.drain()
    app.operations.durable.retry(result.id, from_step="triage(1)__model.request")
    sandbox.drain()
    assert app.AsyncResult(result.id).get() == 1


@pytest.mark.parametrize("is_in_subtask", [False, True])
def test_a_replay_reaches_the_steps_of_an_output_function(app, did, caplog, is_in_subtask):
    async def open_ticket(title: str) -> str:
        did.append("function")
        step = durable.astep("open", did.append, "step")
        await (asyncio.ensure_future(step) if is_in_subtask else step)
        return title

    assert send(app, asking(scripted_agent("triage", output_type=open_ticket))).get() == "cup"
    assert did == ["function", "step", "function", "function"]
    assert "replay" not in caplog.text


@pytest.mark.parametrize("make_deps", [Cart, PlainCart])
def test_an_output_function_that_fills_its_deps_runs_in_each_replay(app, caplog, make_deps):
    def keep(ctx: RunContext, title: str) -> str:
        ctx.deps.items.append(title)
        return "kept"

    agent = scripted_agent("triage", output_type=keep)

    async def body():
        cart = make_deps()
        await agent.run("Help", deps=cart)
        return cart.items

    assert send(app, body).get() == ["cup"]
    assert caplog.text.count("again in each replay, because it has changed deps.items") == 1


@pytest.mark.parametrize("value", [re.compile("cup"), Ticket(title="cup"), ("cup",), [Level.LOW]], ids=repr)
def test_an_output_that_would_come_back_as_another_value_is_made_again(app, did, caplog, value):
    def parse(_text: str):
        return value

    ask = asking(scripted_agent("triage", output_type=TextOutput(parse)))

    async def body():
        did.append(await ask() is value)

    send(app, body).get()
    assert did == [True, True, True]
    assert caplog.text.count("would not come back equal; annotate its return type") == 1


def test_only_the_call_of_an_output_function_that_has_raised_is_repeated(app, did):
    def open_ticket(ctx: RunContext, title: str) -> str:
        did.append(ctx.retry)
        if not ctx.retry:
            raise ModelRetry("again")
        return title

    assert send(app, asking(scripted_agent("triage", output_type=open_ticket))).get() == "cup"
    assert did == [0, 1, 0, 0]


def test_a_task_that_has_begun_earlier_calls_its_output_function_in_each_replay(app, sandbox, monkeypatch, did):
    def open_ticket(title: str) -> None:
        did.append(title)

    ask = asking(scripted_agent("triage", output_type=open_ticket))
    begin_before_the_checks(app, sandbox, monkeypatch, ask).get()
    assert did == 3 * ["cup"]


@pytest.mark.parametrize(("has_function", "validations"), [(False, 3), (True, 1)])
def test_the_other_hooks_of_an_agent_run_in_each_replay(app, did, has_function, validations):
    def keep(title: str) -> str:
        return title

    def process_history(messages):
        did.append("history")
        return messages

    output_type = TextOutput(keep) if has_function else str
    agent = scripted_agent("triage", output_type=output_type, capabilities=[ProcessHistory(process_history)])
    agent.instructions(lambda: did.append("instructions") or "Be brief")
    agent.output_validator(lambda output: did.append("validator") or output)
    agent.tool_plain(keep, prepare=lambda _ctx, tool: did.append("prepare") or tool)

    send(app, asking(agent)).get()
    assert [did.count(hook) for hook in ("history", "instructions", "prepare")] == [3, 3, 3]
    assert did.count("validator") == validations


# Tools that change their deps


def shopping(tool):
    agent = scripted_agent("shop", ("add", {}))
    agent.tool(tool, name="add")

    async def shop():
        return (await agent.run("Help", deps=Cart())).output

    return shop


def add_in_thread(ctx: RunContext):
    ctx.deps.items.append("tea")


async def add_on_loop(ctx: RunContext):
    add_in_thread(ctx)


def add_and_raise(ctx: RunContext):
    add_in_thread(ctx)
    raise ConnectionError


def add_and_ask_again(ctx: RunContext):
    add_in_thread(ctx)
    raise ModelRetry("again")


@pytest.mark.parametrize("tool", [add_in_thread, add_on_loop, add_and_raise, add_and_ask_again])
def test_a_tool_that_changes_its_deps_fails_the_task_although_the_body_catches_errors(app, tool):
    async def body():
        try:
            return await shopping(tool)()
        except Exception:
            return "caught"

    with pytest.raises(RuntimeError, match=r"deps\.items has changed while the tool 'add' ran.*with an underscore"):
        send(app, body, autoretry_for=(Exception,)).get()


def test_a_refused_tool_runs_again_in_a_retry_with_the_same_key(app, sandbox, did):
    def add(ctx: RunContext):
        did.append(durable.key())
        if len(did) < 3:
            ctx.deps.items.append("tea")

    result = send(app, shopping(add))
    for _ in range(2):
        sandbox.drain()
        assert isinstance(app.AsyncResult(result.id).result, RuntimeError)
        app.operations.failures.retry(result.id)

    sandbox.drain()
    assert app.AsyncResult(result.id).get() == "cup"
    assert did == 3 * did[:1]


def test_a_tool_may_fill_a_private_cache(app):
    def add(ctx: RunContext):
        return ctx.deps._prices.setdefault("tea", 3)

    assert send(app, shopping(add)).get() == "cup"


def test_a_tool_may_change_the_deps_of_an_agent_that_runs_inside_a_step(app):
    assert send(app, lambda: durable.astep("shop", shopping(add_in_thread))).get() == "cup"


def test_a_task_that_has_begun_earlier_is_not_refused_for_its_deps(app, sandbox, monkeypatch):
    assert begin_before_the_checks(app, sandbox, monkeypatch, shopping(add_in_thread)).get() == "cup"


# The keys of a sub-agent


def mailer_of(keys, *arguments):
    def mail(to: str, copies: int = 1):
        keys.append((to, copies, durable.key()))

    return scripted_agent("mailer", *(("mail", each) for each in arguments), tools=[mail])


def delegating(sub_agent, *topics):
    async def delegate(topic: str):
        return topic and await asking(sub_agent)()

    return scripted_agent("support", *(("delegate", {"topic": topic}) for topic in topics), tools=[delegate])


def test_the_tools_of_a_sub_agent_have_keys_of_their_own_that_outlast_a_crash(app, sandbox):
    keys = []
    mailer = mailer_of(keys, {"to": "ann"}, {"to": "bob"})
    sandbox.crash_at("before_record", step="ask")

    send(app, lambda: durable.astep("ask", asking(mailer))).get()
    assert (len(keys), len(set(keys))) == (4, 2)
    assert len({key for *_, key in keys}) == 2


def test_equal_calls_of_a_sub_agent_share_a_key_within_one_step(app):
    keys = []
    mailer = mailer_of(keys, {"to": "ann", "copies": 2}, '{"copies":2,"to":"ann"}')

    send(app, asking(delegating(mailer, "refund", "return"))).get()
    assert (len(keys), len(set(keys))) == (4, 2)


@pytest.mark.parametrize(("differing", "key_count"), [("prompt", 2), ("label", 2), ("prompt under one label", 1)])
def test_runs_of_a_sub_agent_are_told_apart_by_their_labels_or_else_their_prompts(app, differing, key_count):
    keys = []
    mailer = mailer_of(keys, {"to": "the customer"})

    async def ask():
        for name in ("ann", "bob"):
            label = {"prompt": {}, "label": {"celeriac_label": name}}.get(differing, {"celeriac_label": "both"})
            await mailer.run("Help" if differing == "label" else f"Help {name}", metadata=label)

    send(app, lambda: durable.astep("ask", ask)).get()
    assert (len(keys), len(set(keys))) == (2, key_count)


def test_a_key_derives_from_each_tool_between_the_step_and_its_caller(app):
    keys = []
    support = delegating(mailer_of(keys, {"to": "ann"}), "refund", "return")

    send(app, lambda: durable.astep("ask", asking(support))).get()
    assert (len(keys), len(set(keys))) == (2, 2)


def test_a_task_that_has_begun_earlier_keeps_the_key_of_the_step(app, sandbox, monkeypatch):
    keys = []
    mailer = mailer_of(keys, {"to": "ann"}, {"to": "bob"})

    async def ask():
        await mailer.run("Help")
        return durable.key()

    step_key = begin_before_the_checks(app, sandbox, monkeypatch, lambda: durable.astep("ask", ask)).get()
    assert [key for *_, key in keys] == [step_key, step_key]
