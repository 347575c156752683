"""Agents of Pydantic AI on a real worker, which is killed or told to stop. The unit tests have the other rules."""

import os
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from celeriac.exceptions import SoftTimeLimitExceeded
from support.projects import SampleProject

pytest.importorskip("pydantic_ai", reason="Pydantic AI needs Python 3.11")
psutil = pytest.importorskip("psutil", reason="it finds the MCP server")

pytestmark = pytest.mark.slow

KINDS = pytest.mark.parametrize(
    "kind", ["sub_agent", "mcp", "event_handler", "run_stream", "fallback_model", "fallback_capability"]
)


@pytest.fixture(scope="module")
def worker_site(tmp_path_factory):
    with SampleProject(Path(__file__).parent / "projects/agents", tmp_path_factory.mktemp("agents")) as site:
        site.start_worker("agent_jobs")
        yield site


@pytest.fixture
def site(worker_site, request):
    if "[mcp" in request.node.name:
        pytest.importorskip("fastmcp", reason="tests/ecosystem/test_pydantic_ai.py installs MCP")
    for path in worker_site.folder.glob("*.go"):
        path.unlink()
    (worker_site.folder / "calls").write_text("")
    return worker_site


def calls_of(site):
    return (site.folder / "calls").read_text().split()


def start_and_reach(site, kind, gate):
    if gate == "answer":
        (site.folder / "tool.go").touch()
    result = site.app.send_task("agent_jobs.answer", [kind])
    site.wait_for(lambda: gate in calls_of(site) or result.ready(), 60)
    assert not result.ready(), site.log("worker")
    return result


@KINDS
@pytest.mark.proof_variants("mcp|sub_agent|run_stream|fallback")
@pytest.mark.parametrize(
    ("gate", "calls"),
    [("tool", "plan tool tool paid answer"), ("answer", "plan tool paid answer answer")],
    ids=["tool", "answer"],
)
def test_a_kill_repeats_only_the_step_that_was_running(site, kind, gate, calls):
    result = start_and_reach(site, kind, gate)
    worker = site.processes["worker"]
    descendants = psutil.Process(worker.pid).children(recursive=True)
    os.killpg(worker.pid, signal.SIGKILL)
    worker.wait(30)
    for process in descendants:  # an MCP server has a process group of its own
        with suppress(psutil.NoSuchProcess):
            process.kill()

    (site.folder / "tool.go").touch()
    (site.folder / "answer.go").touch()
    site.start_worker("agent_jobs")
    site.wait_for(result.ready, 120)
    assert result.result == "It is paid.", site.log("worker")
    assert calls_of(site) == calls.split()


@KINDS
def test_a_revocation_lets_the_tool_end_and_asks_the_model_no_more(site, kind):
    result = start_and_reach(site, kind, "tool")
    result.revoke()
    (site.folder / "tool.go").touch()
    site.wait_for(result.ready)
    assert (result.state, calls_of(site)) == ("REVOKED", ["plan", "tool", "paid"]), site.log("worker")


@KINDS
def test_a_revocation_interrupts_the_model(site, kind):
    result = start_and_reach(site, kind, "answer")
    result.revoke()
    site.wait_for(result.ready)
    assert (result.state, calls_of(site)) == ("REVOKED", ["plan", "tool", "paid", "answer"]), site.log("worker")


def test_the_time_limit_of_the_task_ends_a_tool_that_hangs(site):
    assert isinstance(site.call("agent_jobs.answer_in_time"), SoftTimeLimitExceeded)
    assert "paid" not in calls_of(site)
