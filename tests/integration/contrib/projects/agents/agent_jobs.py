"""Agents of several kinds. Each asks its model, calls the tool `pay`, and asks its model again.

The tool waits for the file ``tool.go``, and the second request for ``answer.go``. The file ``calls`` lists all work.
"""

import asyncio
import sys
from pathlib import Path

from pydantic_ai import Agent, ModelHTTPError, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.capabilities import ModelFallback
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from celeriac import Celeriac, Limit, durable, emit
from celeriac.contrib.pydantic_ai import CeleriacDurability

app = Celeriac("agent_jobs")
budget = Limit("model", rate="1000000/s", cost="tokens")


def note(text):
    with Path("calls").open("a", encoding="utf-8") as file:
        file.write(f"{text}\n")


async def pass_gate(name):
    note(name)
    while not Path(f"{name}.go").exists():  # noqa: ASYNC110, ASYNC240 - the test creates the file
        await asyncio.sleep(0.02)


async def pay() -> str:
    await pass_gate("tool")
    note("paid")
    return "paid"


async def reply(messages, _info):
    if len(messages) == 1:
        note("plan")
        return ModelResponse([ToolCallPart("pay", {}, "a")])
    await pass_gate("answer")
    return ModelResponse([TextPart(f"It is {messages[-1].parts[0].content}.")])


async def stream(messages, info):
    (part,) = (await reply(messages, info)).parts
    yield part.content if isinstance(part, TextPart) else {0: DeltaToolCall("pay", "{}", tool_call_id="a")}


async def refuse(_messages, _info):
    raise ModelHTTPError(503, "broken")


async def emit_kinds(_context, events):
    async for event in events:
        emit(event.event_kind)


async def reply_as_cashier(_messages, _info):
    return ModelResponse([TextPart(await pay())])


model = FunctionModel(reply, stream_function=stream, model_name="working")
broken_model = FunctionModel(refuse, model_name="broken")
cashier = Agent(FunctionModel(reply_as_cashier), name="cashier", capabilities=[CeleriacDurability(budget)])


def make_agent(kind):
    durability = CeleriacDurability(budget)
    if kind == "mcp":
        from fastmcp.client.transports import StdioTransport
        from pydantic_ai.mcp import MCPToolset

        toolset = MCPToolset(StdioTransport(sys.executable, ["orders_server.py"]), id="orders", init_timeout=60)
        return Agent(model, name="support", toolsets=[toolset], capabilities=[durability])

    if kind == "sub_agent":
        agent = Agent(model, name="support", capabilities=[durability])

        @agent.tool_plain(name="pay")
        async def ask_cashier() -> str:
            return (await cashier.run("Pay")).output

        return agent

    if kind == "event_handler":
        durability = CeleriacDurability(budget, event_stream_handler=emit_kinds)
    if kind == "fallback_model":
        return Agent(FallbackModel(broken_model, model), name="support", tools=[pay], capabilities=[durability])
    if kind == "fallback_capability":
        capabilities = [ModelFallback(model), CeleriacDurability(budget, models={"working": model})]
        return Agent(broken_model, name="support", tools=[pay], capabilities=capabilities)
    return Agent(model, name="support", tools=[pay], capabilities=[durability])


@app.task(durable=True)
async def answer(kind):
    agent = make_agent(kind)
    if kind == "run_stream":
        async with agent.run_stream("Pay") as run:
            output = await run.get_output()
    else:
        output = (await agent.run("Pay")).output

    await durable.asleep("replay", 0)
    return output


@app.task(durable=True, soft_time_limit=1)
async def answer_in_time():
    return (await make_agent("plain").run("Pay")).output
