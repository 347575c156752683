"""A stand-in for a language model, which needs no network. It follows fixed rules, and streams word by word."""

import asyncio
import json
import os
import re
from collections.abc import AsyncIterator

from pydantic_ai import ModelMessage, ToolReturnPart
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, DeltaToolCalls, FunctionModel

WORD_S = float(os.environ.get("AGENT_WORD_S", "0.15"))
CLOSING = "If anything else is wrong with an order, tell me its number, and I will look into it right away."


def orders_in(text: str) -> list[int]:
    return sorted({int(number) for number in re.findall(r"\d{1,9}", text)})


def reply_to(message: ModelMessage) -> tuple[str, list[tuple[str, int]]]:
    """Return the text of the reply, and its calls as pairs of a tool and an order."""
    returns = [part for part in message.parts if isinstance(part, ToolReturnPart)]
    if not returns:
        calls = [("look_up", order) for order in orders_in(message.parts[-1].content)]
        return "Let me check." if calls else "Which order do you mean?", calls
    facts = ["The refund was declined." if part.outcome == "denied" else part.content for part in returns]
    calls = [("refund", order) for fact in facts if "broken" in fact for order in orders_in(fact)]
    ending = "A refund needs your approval." if calls else CLOSING
    return " ".join([*facts, ending]), calls


async def stream_reply(messages: list[ModelMessage], _info: AgentInfo) -> AsyncIterator[str | DeltaToolCalls]:
    text, calls = reply_to(messages[-1])
    for word in re.findall(r"\S+\s*", text):
        await asyncio.sleep(WORD_S)
        yield word
    for index, (tool, order) in enumerate(calls):
        yield {index: DeltaToolCall(tool, json.dumps({"order": order}), tool_call_id=f"{tool}-{order}")}


model = FunctionModel(stream_function=stream_reply, model_name="offline")
