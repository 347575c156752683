"""Workflows, all four ways: a client and a worker of either side."""

from __future__ import annotations

from typing import Any

import pytest

from interop.stage import BOTH, OURS, REDIS, THEIRS, Client, MixedFleet, eventually
from interop.worlds import on

pytestmark = [pytest.mark.slow, pytest.mark.proof_repeats]


def test_a_chain_runs_in_order_and_every_step_can_be_read(client: Client) -> None:
    assert client.play("chain") == {"value": 111, "before": [11, 13, 3]}


def test_the_steps_of_a_chain_have_the_ids_their_client_knows(client: Client) -> None:
    seen = client.play("chain_facts")
    assert [seen["first"]["id"], seen["second"]["id"]] == seen["ids"]
    assert seen["first"]["root_id"] == seen["second"]["root_id"] == seen["ids"][0]
    assert seen["second"]["parent_id"] == seen["ids"][0]


def test_steps_after_a_failed_step_fail_with_its_exception(client: Client) -> None:
    last, failed, first = client.play("chain_that_fails")
    assert (last["state"], last["type"], last["args"]) == ("FAILURE", "ValueError", ["in the middle"])
    assert (failed["state"], failed["type"]) == ("FAILURE", "ValueError")
    assert first == {"state": "SUCCESS", "gave": 3}


def test_the_members_of_a_group_come_back_in_order(client: Client) -> None:
    assert client.play("group") == [[1, 2, 3, 4, 5], [2, 7]]


def test_a_group_behind_a_chain_is_run(client: Client) -> None:
    assert client.play("group_after_chain") == [13, 23]


@on(REDIS, BOTH)
@pytest.mark.parametrize("reader", [OURS, THEIRS])
def test_a_saved_group_is_restored_by_either_client(client: Client, fleet: MixedFleet, reader: str) -> None:
    task_id = client.play("saved_group")
    assert fleet.client(reader, OURS).play("restored_group", task_id=task_id) == [0, 2, 4]


def test_a_callback_gets_the_result(client: Client, fleet: MixedFleet) -> None:
    name = f"linked-{client.side}-{client.default_queue}"
    client.play("link", file=name)
    eventually(lambda: fleet.notes(name) == ["linked"])


@on(REDIS, BOTH)
def test_two_callbacks_are_run_and_are_children(client: Client) -> None:
    assert client.play("links") == [13, 23]


def test_an_errback_of_one_argument_gets_the_id(client: Client, fleet: MixedFleet) -> None:
    task_id = client.play("link_error", errback="failed_id")
    eventually(lambda: task_id in fleet.notes("failed_ids"))


def test_an_errback_of_three_arguments_gets_request_and_exception(client: Client, fleet: MixedFleet) -> None:
    task_id = client.play("link_error", errback="failed_whole")
    eventually(lambda: f"{task_id} ValueError for the errback" in fleet.notes("failed_whole"))


@on(REDIS, BOTH)
def test_a_chord_gives_its_body_the_results_in_order(client: Client) -> None:
    assert client.play("chord") == 1 + 2 + 3 + 4
    assert client.play("chord_order", count=12) == list(range(12))


@on(REDIS, BOTH)
def test_a_chord_with_a_chain_in_its_header_goes_on_behind_its_body(client: Client) -> None:
    assert client.play("chord_with_chain") == 2 + 7 + 1000


@on(REDIS, BOTH)
def test_a_chord_with_a_failed_header_task_fails_by_name_and_its_errback_is_called(
    client: Client, fleet: MixedFleet
) -> None:
    ended = client.play("chord_that_fails")
    assert (ended["state"], ended["type"]) == ("FAILURE", "ChordError")
    assert "ValueError" in ended["args"][0]
    body = client.play("chord_with_errback")
    assert client.play("ending_of", task_id=body)["type"] == "ChordError"
    eventually(lambda: body in fleet.notes("failed_ids"))


@on(REDIS, BOTH)
@pytest.mark.parametrize("shape", ["chain", "chord", "chord and task", "chain as callback"])
def test_our_chord_with_a_compound_body_fails_on_celery_workers(fleet: MixedFleet, shape: str) -> None:
    client = fleet.client(OURS, THEIRS)
    seen = client.play("failing_header", shape=shape)
    assert seen["args"] == ["a part"]
    ended = client.play("ending_of", task_id=seen["ids"][0])
    assert (ended["state"], ended["type"]) == ("FAILURE", "ChordError")
    eventually(lambda: set(seen["ids"]) & set(fleet.notes("failed_ids")))


@on(REDIS, BOTH)
def test_our_chords_with_compound_bodies_succeed_on_celery_workers(fleet: MixedFleet) -> None:
    assert fleet.client(OURS, THEIRS).play("compound_bodies") == [3, 6, [1], [3]]


@pytest.mark.never_rerun
@on(REDIS, BOTH)
@pytest.mark.parametrize("side", [OURS, THEIRS])
def test_a_chord_whose_header_tasks_run_on_workers_of_both_sides_is_counted_once(fleet: MixedFleet, side: str) -> None:
    for queue in (OURS, THEIRS):
        for _ in range(3):
            assert fleet.client(side, queue).play("chord_over", queues=[OURS, THEIRS], count=10) == 45


NESTED = {
    "chord in chord": 10,
    "chord in group": [3, 10],
    "one part": 7,
    "chain of group and group": [3, [1, 2]],
    "groups and tasks by turns": 16,
    "group behind a task in header": [1, [3, 4]],
    "map in header": [[2, 4], [3]],
}


@on(REDIS, BOTH)
def test_nested_workflows_give_the_same_result_for_every_client_and_worker(client: Client) -> None:
    assert client.play("nested_canvas") == NESTED


@on(REDIS, BOTH)
def test_groups_in_a_header_are_taken_apart_and_come_in_order_from_our_client(fleet: MixedFleet) -> None:
    for queue in (OURS, THEIRS):
        assert fleet.client(OURS, queue).play("groups_in_header") == [1, 2, 3, 4]
        # Celery numbers the members of inner groups from behind.
        assert sorted(fleet.client(THEIRS, queue).play("groups_in_header")) == [1, 2, 3, 4]


@pytest.mark.never_rerun
@on(REDIS, BOTH)
def test_header_tasks_of_a_chord_that_retry_are_counted_once(client: Client) -> None:
    assert client.play("chord_with_retries") == 3


@on(REDIS, BOTH)
def test_a_task_that_is_replaced_keeps_its_place(client: Client) -> None:
    assert client.play("replaced") == {"task": 11, "chain": 111, "group": [11, 12], "in chain": 12, "in header": 12}


def test_maps_and_chunks_are_run(client: Client) -> None:
    assert client.play("mapped") == [[2, 4], [[2, 4], [6]]]


@on(REDIS)
def test_a_worker_of_celery_with_routes_sends_a_map_that_is_a_later_step(make_stage: Any) -> None:
    stage = make_stage(task_routes={"other": {"queue": "other"}})
    stage.start(THEIRS, "-c", "1", name="routed", queues="routed").ready()
    assert stage.client(OURS, "routed").play("maps_as_later_steps") == [[1, 2], [2, 4]]


def test_stamps_arrive(client: Client) -> None:
    seen = client.play("stamped")
    assert seen["names"] == ["customer"]
    assert seen["stamps"]["customer"] in ("c7", ["c7"])
    assert client.play("stamped_by_visitor") == {"line": "all", "task": "jobs.stamps"}
