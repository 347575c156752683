"""A stand-in for a language model, for the loop of an agent that `bench.durable` runs on each library."""

from __future__ import annotations

import random
from functools import cache
from typing import Any

Message = dict[str, Any]


@cache
def _text() -> str:
    """Return about 130 KB of random words, which compress about as well as prose."""
    chance = random.Random(1)
    return " ".join("".join(chance.choices("etaoinshrdlucmfw", k=chance.randint(2, 9))) for _ in range(20_000))


def ask_model(messages: list[Message], reply_bytes: int) -> Message:
    """Return a reply of this size."""
    start = random.randrange(len(_text()) - reply_bytes)
    return {"role": "assistant", "content": _text()[start : start + reply_bytes], "usage": {"input": len(messages)}}


def use_tool(turn: int) -> Message:
    """Return a short result."""
    return {"role": "tool", "content": f"result {turn}"}


def check_conversation(messages: list[Message], turns: int, reply_bytes: int) -> None:
    """Check that the prompt is followed by a reply and a tool's result for each turn."""
    assert [len(reply["content"]) for reply in messages[1::2]] == [reply_bytes] * turns
    assert messages[2::2] == [use_tool(turn) for turn in range(turns)]
