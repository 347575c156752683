"""A shop's support agent as a durable task. It looks up orders, and refunds them once a person has approved."""

import os
from collections.abc import AsyncIterable
from datetime import timedelta
from pathlib import Path

import offline
from pydantic_ai import (
    Agent,
    AgentStreamEvent,
    DeferredToolRequests,
    ModelAPIError,
    PartDeltaEvent,
    PartStartEvent,
    RunContext,
    TextPart,
    TextPartDelta,
    ToolCallPart,
)

from celeriac import Celeriac, Limit, durable, emit
from celeriac.contrib.pydantic_ai import CeleriacDurability

ORDERS = {7: "a teapot that arrived broken", 8: "six cups that are on their way", 9: "a vase that arrived broken"}

app = Celeriac("assistant")
budget = Limit("model", rate="60000/m", cost="tokens")


async def emit_text(_context: RunContext, events: AsyncIterable[AgentStreamEvent]) -> None:
    async for event in events:
        match event:
            case PartStartEvent(part=TextPart(content=text)) | PartDeltaEvent(delta=TextPartDelta(content_delta=text)):
                emit(text)


agent = Agent(
    os.environ.get("AGENT_MODEL") or offline.model,
    name="support",
    instructions="Look up the orders that you are asked about, and refund those that arrived broken.",
    output_type=[str, DeferredToolRequests],
    capabilities=[CeleriacDurability(budget, event_stream_handler=emit_text)],
)


@agent.tool_plain
def look_up(order: int) -> str:
    """Say what an order contains, and what has become of it."""
    emit({"note": f"Looked up order {order}"})
    return f"Order {order} is {ORDERS.get(order, 'unknown')}."


@agent.tool_plain(requires_approval=True)
def refund(order: int) -> str:
    """Pay an order's price back."""
    key = f"refund-{order}"  # the same after a kill, and if the model asks again
    Path(f"{key}-paid.txt").touch()  # stands for a payment with an idempotency key
    emit({"note": f"Refunded order {order}"})
    return f"I have refunded order {order}."


async def ask_for_approval(call: ToolCallPart) -> bool:
    emit({"approval": call.tool_call_id, "tool": call.tool_name, "arguments": call.args_as_dict()})
    try:
        is_approved = await durable.await_for(f"approval:{call.tool_call_id}", bool, timeout=timedelta(days=3))
    except durable.WaitTimeout:
        is_approved = False
    emit({"decision": call.tool_call_id, "is_approved": is_approved})
    return is_approved


@app.task(durable=True, autoretry_for=(ModelAPIError,), retry_backoff=True)
async def answer(question: str) -> str:
    run = await agent.run(question)
    while isinstance(run.output, DeferredToolRequests):
        approvals = {call.tool_call_id: await ask_for_approval(call) for call in run.output.approvals}
        results = run.output.build_results(approvals=approvals)
        run = await agent.run(message_history=run.all_messages(), deferred_tool_results=results)
    return run.output
