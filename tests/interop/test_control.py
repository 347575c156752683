"""Remote control: whoever asks, the workers of both sides answer in the same shape and do as told."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from celeriac import Celeriac
from interop.stage import OURS, REDIS, RPC, THEIRS, Client, MixedFleet, app_of, eventually, package_of
from interop.worlds import on
from support.processes import run_python
from support.waiting import SCALE

pytestmark = [pytest.mark.slow, on(REDIS, RPC), pytest.mark.proof_repeats]

WAYS = [(OURS, THEIRS), (THEIRS, OURS), (OURS, OURS), (THEIRS, THEIRS)]
both_ways = pytest.mark.parametrize(("asker", "node"), WAYS, ids=str)


def ask(fleet: MixedFleet, asker: str, node: str, command: str, **arguments: Any) -> Any:
    """What one node answers to an inspection."""
    # Who asks one node is answered at once; the bound is for a machine that is busy.
    answers = fleet.client(asker, asker).play(
        "inspect", command=command, destination=[f"{node}@interop"], arguments=arguments, timeout=10.0 * SCALE
    )
    assert answers is not None, f"{node} did not answer to {command} of {asker}"
    assert list(answers) == [f"{node}@interop"]
    return answers[f"{node}@interop"]


@pytest.mark.parametrize("asker", [OURS, THEIRS])
def test_a_question_to_all_is_answered_by_workers_of_both(fleet: MixedFleet, asker: str) -> None:
    answers = fleet.client(asker, asker).play("inspect", command="ping", timeout=2.0 * SCALE)
    assert answers == {"ours@interop": {"ok": "pong"}, "theirs@interop": {"ok": "pong"}}


@pytest.mark.parametrize("command", ["active", "reserved", "scheduled", "revoked"])
@both_ways
def test_lists_of_tasks_are_lists(fleet: MixedFleet, asker: str, node: str, command: str) -> None:
    assert isinstance(ask(fleet, asker, node, command), list)


@both_ways
def test_inspect_registered_lists_the_tasks(fleet: MixedFleet, asker: str, node: str) -> None:
    assert {"jobs.add", "jobs.echo", "jobs.fail"} <= set(ask(fleet, asker, node, "registered"))


@both_ways
def test_inspect_active_queues_lists_the_consumed_queues(fleet: MixedFleet, asker: str, node: str) -> None:
    [queue] = ask(fleet, asker, node, "active_queues")
    assert queue["name"] == node
    assert queue["routing_key"] == node
    assert {"name", "exchange", "durable", "exclusive", "auto_delete", "no_ack", "bindings"} <= set(queue)
    assert {"name", "type"} <= set(queue["exchange"])


@both_ways
def test_inspect_stats_has_celerys_fields(fleet: MixedFleet, asker: str, node: str) -> None:
    fleet.client(asker, node).call("add", 1, 1)
    stats = ask(fleet, asker, node, "stats")
    assert {"total", "pid", "clock", "uptime", "pool", "broker", "prefetch_count", "rusage"} <= set(stats)
    assert isinstance(stats["clock"], str)
    assert stats["total"]["jobs.add"] >= 1
    assert {"hostname", "port", "transport", "virtual_host"} <= set(stats["broker"])
    assert stats["pool"]["max-concurrency"] == 2


@both_ways
def test_inspect_report_conf_and_clock_are_answered(fleet: MixedFleet, asker: str, node: str) -> None:
    assert isinstance(ask(fleet, asker, node, "report")["ok"], str)
    assert ask(fleet, asker, node, "conf")["task_default_queue"] == node
    assert isinstance(ask(fleet, asker, node, "clock")["clock"], int)


@both_ways
def test_inspect_active_and_query_task_describe_a_running_task(fleet: MixedFleet, asker: str, node: str) -> None:
    gate = f"shown-{asker}-{node}"
    task_id = fleet.client(asker, node).send("gated", gate)
    eventually(lambda: fleet.notes(f"{gate}.begun"))
    # It may have begun a moment before its worker has heard of that.
    [task] = eventually(lambda: [one for one in ask(fleet, asker, node, "active") if one["id"] == task_id])
    assert (task["name"], task["args"], task["kwargs"]) == ("jobs.gated", [gate], {})
    assert task["hostname"] == f"{node}@interop"
    assert task["time_start"] > 0
    assert task["worker_pid"] > 0
    assert {"type", "acknowledged", "delivery_info"} <= set(task)
    assert {"exchange", "routing_key", "priority", "redelivered"} <= set(task["delivery_info"])
    asked = fleet.client(asker, node).play("query_task", ids=[task_id], destination=[f"{node}@interop"])
    state, info = asked[f"{node}@interop"][task_id]
    assert (state, info["id"]) == ("active", task_id)
    fleet.open(gate)
    eventually(lambda: not [task for task in ask(fleet, asker, node, "active") if task["id"] == task_id])


@pytest.mark.parametrize("node", [OURS, THEIRS])
def test_a_running_task_is_described_and_only_our_worker_shows_its_stack(fleet: MixedFleet, node: str) -> None:
    gate = f"described-{node}"
    task_id = fleet.client(OURS, node).send("gated", gate)
    with Celeriac("operator", broker=fleet.place.broker, set_as_current=False) as app:
        tasks = app.operations.tasks
        run = eventually(
            lambda: (run := tasks.describe(task_id).running) and "did not send" not in run.log_note and run
        )
        assert (run.task.worker, run.task.pid > 0, "Celery" in run.log_note) == (
            f"{node}@interop",
            True,
            node == THEIRS,
        )
        if node == OURS:
            assert tasks.stack(task_id, timeout_s=5.0 * SCALE).stacks[0].frames[0].function == "gated"
        else:
            with pytest.raises(NotImplementedError, match="runs Celery"):
                tasks.stack(task_id, timeout_s=5.0 * SCALE)
    fleet.open(gate)


@both_ways
def test_an_unknown_command_is_answered_with_an_error(fleet: MixedFleet, asker: str, node: str) -> None:
    answers = fleet.client(asker, asker).play("command", name="no_such_thing", destination=[f"{node}@interop"])
    assert answers == [{f"{node}@interop": {"error": "KeyError('no_such_thing')"}}]


@both_ways
def test_add_consumer_and_cancel_consumer_change_the_consumed_queues(fleet: MixedFleet, asker: str, node: str) -> None:
    queue = f"added-by-{asker}-to-{node}"
    client, destination = fleet.client(asker, node), [f"{node}@interop"]
    [answer] = client.play("command", name="add_consumer", arguments={"queue": queue}, destination=destination)
    assert answer[f"{node}@interop"]["ok"] == f"add consumer {queue}"
    assert client.call("add", 1, 1, queue=queue) == 2
    [answer] = client.play("command", name="cancel_consumer", arguments={"queue": queue}, destination=destination)
    assert answer[f"{node}@interop"]["ok"] == f"no longer consuming from {queue}"
    eventually(lambda: [one["name"] for one in ask(fleet, asker, node, "active_queues")] == [node])


@both_ways
def test_the_time_limit_command_is_accepted(fleet: MixedFleet, asker: str, node: str) -> None:
    client, destination = fleet.client(asker, node), [f"{node}@interop"]
    arguments = {"task_name": "jobs.add", "soft": 50, "hard": 60}
    [answer] = client.play("command", name="time_limit", arguments=arguments, destination=destination)
    assert answer == {f"{node}@interop": {"ok": "time limits set successfully"}}


@pytest.mark.parametrize("command", ["pool_grow", "pool_shrink", "autoscale", "rate_limit", "pool_restart"])
def test_our_worker_reports_a_failed_command_under_celerys_error_key(fleet: MixedFleet, command: str) -> None:
    arguments = {"rate_limit": {"task_name": "jobs.add", "rate_limit": "fast"}, "autoscale": {"max": 3, "min": 1}}
    arguments |= {"pool_grow": {"n": 1000}, "pool_shrink": {"n": 1000}}
    for asker in (OURS, THEIRS):
        [answer] = fleet.client(asker, asker).play(
            "command", name=command, arguments=arguments.get(command, {}), destination=["ours@interop"]
        )
        assert list(answer["ours@interop"]) == ["error"]


@both_ways
def test_tasks_are_revoked_by_their_stamps(fleet: MixedFleet, asker: str, node: str) -> None:
    stamp = f"{asker}-{node}"
    client = fleet.client(THEIRS, node)
    [answer] = fleet.client(asker, asker).play(
        "revoke_stamps", headers={"customer": [stamp]}, destination=[f"{node}@interop"]
    )
    assert "ok" in answer[f"{node}@interop"]
    task_id = client.play("send_stamped", customer=stamp)
    ended = client.play("ending_of", task_id=task_id)
    assert (ended["state"], ended["type"]) == ("REVOKED", "TaskRevokedError")


def _line(stage: MixedFleet, side: str, *words: str) -> str:
    """What a command line of either package prints."""
    done = run_python(
        ["-m", package_of(side), "-A", app_of(side), *words],
        cwd=stage.folder,
        env=stage.place.environment(side, side),
        python=stage.place.python(side),
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.proof_variants("rabbitmq-rpc-words[1-9]")
@on(RPC, in_full=REDIS)
@pytest.mark.parametrize("side", [OURS, THEIRS])
@pytest.mark.parametrize("words", [("status",), ("inspect", "ping"), ("inspect", "active_queues")])
def test_the_command_lines_see_workers_of_both(fleet: MixedFleet, side: str, words: tuple[str, ...]) -> None:
    command, *what = words
    said = _line(fleet, side, command, "-t", str(1.5 * SCALE), *what)
    assert "ours@interop" in said
    assert "theirs@interop" in said


COMMANDS = [
    ("time_limit", "jobs.add", "50", "60"),
    ("add_consumer", "from-the-command-line"),
    ("cancel_consumer", "from-the-command-line"),
    ("enable_events",),
]


@pytest.mark.proof_variants("time_limit")
@on(REDIS, in_full=RPC)
@pytest.mark.parametrize("words", COMMANDS, ids=lambda words: words[0])
@both_ways
def test_each_command_line_controls_workers_of_both_sides(
    fleet: MixedFleet, asker: str, node: str, words: tuple[str, ...]
) -> None:
    said = _line(fleet, asker, "control", "-d", f"{node}@interop", "-t", str(5 * SCALE), *words)
    assert f"{node}@interop" in said
    assert "error" not in said.lower()


@pytest.mark.proof_variants("ours-theirs")
@pytest.mark.parametrize(("teller", "node"), [(OURS, THEIRS), (THEIRS, OURS)])
def test_a_worker_obeys_a_shutdown_from_the_other_side(
    make_stage: Callable[..., MixedFleet], teller: str, node: str
) -> None:
    stage = make_stage()
    name = f"leaves-{teller}"
    worker = stage.start(node, "-c", "1", name=name, queues=name).ready()
    client: Client = stage.client(teller, name)
    assert client.call("add", 1, 1) == 2
    client.play("tell", name="shutdown", destination=[f"{name}@interop"])
    assert worker.process.wait(30 * SCALE) == 0


@pytest.mark.proof  # CI tests the other direction
def test_a_worker_of_celery_that_starts_learns_from_ours_what_is_revoked(make_stage: Callable[..., MixedFleet]) -> None:
    stage = make_stage()
    stage.start(OURS, "-c", "1").ready()
    client = stage.client(THEIRS, THEIRS)
    task_id = client.send("add", 1, 2)
    client.play("revoke", task_id=task_id)
    eventually(lambda: task_id in (ask(stage, THEIRS, OURS, "revoked")), what="ours knows")
    stage.start(THEIRS, "-c", "1").ready()
    stage.await_subscribers(client)
    assert task_id in ask(stage, THEIRS, THEIRS, "revoked")
    ended = client.play("ending_of", task_id=task_id)
    assert (ended["state"], ended["type"]) == ("REVOKED", "TaskRevokedError")
