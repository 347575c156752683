"""The agent in Celeriac's sandbox, with simulated crashes and time. Run `pytest` in this folder."""

import asyncio
from collections import Counter
from pathlib import Path

import offline
import pytest
from assistant import answer, app
from pydantic_ai import ModelHTTPError

from celeriac.testing import Sandbox

QUESTION = "What has happened to orders 7 and 9?"
MODEL_STEP = "support(1)__model.request_stream"
TOOL_STEP = "support(2)__function_toolset__<agent>.call_tool"


@pytest.fixture(autouse=True)
def sandbox(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(offline, "WORD_S", 0)
    with Sandbox(app) as sandbox:
        yield sandbox


@pytest.fixture
def request_times(sandbox, monkeypatch):
    """The simulated seconds at which the model was asked. It refuses a first question that says "refuse"."""
    times = []
    started_at = sandbox.clock.wall()
    reply_to = offline.reply_to

    def reply(message):
        times.append(round(sandbox.clock.wall() - started_at, 2))
        if len(times) == 1 and message.parts[-1].content == "refuse":
            raise ModelHTTPError(429, "offline", headers={"retry-after": "40"})
        return reply_to(message)

    monkeypatch.setattr(offline, "reply_to", reply)
    return times


def output_of(result):
    """Return the text that a page ends up with, and how often it has each other value."""
    values = {}
    for event in result.stream():
        assert event.kind != "gap"
        if event.kind == "value":
            values[event.offset] = event.value
        for offset in event.discarded:
            del values[offset]
    text = "".join(value for value in values.values() if isinstance(value, str))
    return text, Counter(str(value) for value in values.values() if not isinstance(value, str))


def refunds():
    return sorted(int(path.name.split("-")[1]) for path in Path().glob("refund-*"))


def ask_and_approve():
    result = answer.delay(QUESTION)
    result.notify("approval:refund-7", True)
    result.notify("approval:refund-9", True)
    assert result.get().startswith("I have refunded order 7. I have refunded order 9.")
    return result


@pytest.mark.parametrize(
    ("point", "step", "request_count"),
    [
        ("before_record", MODEL_STEP, 4),
        ("after_record", MODEL_STEP, 3),
        ("before_record", f"{TOOL_STEP}:refund:refund-7", 3),
    ],
)
def test_a_crash_repeats_no_output_and_no_finished_request(sandbox, request_times, point, step, request_count):
    sandbox.crash_at(point, answer, step=step)
    result = ask_and_approve()
    assert len(request_times) == request_count
    assert refunds() == [7, 9]
    assert output_of(result) == output_of(ask_and_approve())


def test_a_second_click_approves_nothing_else(sandbox):
    result = answer.delay(QUESTION)
    sandbox.advance("1 hour")
    assert refunds() == []
    result.notify("approval:refund-7", True)
    result.notify("approval:refund-7", True)
    sandbox.advance("4 days")
    assert refunds() == [7]


def test_a_waiting_agent_can_be_cancelled(sandbox):
    result = answer.delay(QUESTION)
    sandbox.advance("1 hour")
    result.revoke()
    sandbox.drain()
    assert (result.state, refunds()) == ("REVOKED", [])


def test_a_writing_agent_stops_and_keeps_its_text(monkeypatch):
    async def stream_until_stopped(_messages, _info):
        yield "Let "
        yield "me "
        result.revoke()
        await asyncio.sleep(60)
        yield "check."

    monkeypatch.setattr(offline.model, "stream_function", stream_until_stopped)
    result = answer.delay(QUESTION)
    text, _ = output_of(result)
    assert (result.state, text) == ("REVOKED", "Let me ")


def test_the_budget_is_charged_what_the_model_reports(request_times):
    # The estimate is over 10,000 tokens, or 10 s of the budget. The offline model reports under 100.
    answer.delay("x" * 40_000).get()
    answer.delay("Hello").get()
    assert 0.01 < request_times[1] - request_times[0] < 2


def test_a_refusal_makes_every_agent_wait(request_times):
    results = [answer.delay("refuse"), answer.delay("Hello")]
    assert [result.get() for result in results] == ["Which order do you mean?"] * 2
    assert min(request_times[1:]) >= 40
