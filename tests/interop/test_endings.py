"""How tasks end, all four ways: each state, and each class of exceptions under the name its reader knows it by."""

from __future__ import annotations

import json
from typing import Any

import pytest

from interop.stage import BOTH, OURS, REDIS, RPC, THEIRS, Client, MixedFleet, eventually
from interop.worlds import on
from support.waiting import SCALE

pytestmark = [pytest.mark.slow, on(REDIS, RPC), pytest.mark.proof_repeats]


def ending(client: Client, task: str, *args: Any, **options: Any) -> Any:
    return client.play("ending", task=task, args=args, options=options)


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    ("name", "args"),
    [
        ("ValueError", ["a value"]),
        ("KeyError", ["a key"]),
        ("ZeroDivisionError", ["by zero"]),
        ("RuntimeError", ["two", 2]),
        ("Exception", []),
        ("OSError", [2, "No such file"]),
        ("TimeoutError", ["of Python"]),
        ("UnicodeDecodeError", ["utf-8", "", 0, 1, "bad"]),
    ],
)
def test_an_exception_of_python_is_raised_again_with_its_arguments(client: Client, name: str, args: list[Any]) -> None:
    if name == "UnicodeDecodeError":
        # Its second argument cannot be text: raising it is what fails.
        assert ending(client, "fail", "builtins", name, args)["type"] == "TypeError"
        return
    ended = ending(client, "fail", "builtins", name, args)
    wanted = "FileNotFoundError" if name == "OSError" else name
    assert (ended["state"], ended["type"], ended["args"]) == ("FAILURE", wanted, args)
    assert ended["builtin"]
    assert ended["traceback"]


def test_a_custom_exception_that_both_sides_can_import_comes_back_as_itself(client: Client) -> None:
    ended = ending(client, "fail", "jobs", "OwnError", ["text", 7])
    assert (ended["type"], ended["module"], ended["args"]) == ("OwnError", "jobs", ["text", 7])


def test_task_remote_tracebacks_adds_the_frames_of_the_worker(client: Client) -> None:
    assert client.play("remote_frames", enabled=True) == ["fail"]
    assert client.play("remote_frames", enabled=False) == []


def test_an_exception_that_the_client_has_not_imported_keeps_its_name(client: Client) -> None:
    ended = ending(client, "fail_oddly")
    assert ended["state"] == "FAILURE"
    assert ended["type"] == "HiddenError"
    assert ended["args"] == ["clients do not import it", repr(object)]


OWN = [
    "AlwaysEagerIgnored",
    "BackendError",
    "CeleryError",
    "ImproperlyConfigured",
    "MaxRetriesExceededError",
    "NotRegistered",
    "OperationalError",
    "SecurityError",
    "TaskError",
    "TaskPredicate",
    "TaskRevokedError",
    "TimeoutError",
    "SoftTimeLimitExceeded",
    "TimeLimitExceeded",
    "WorkerLostError",
]


@pytest.mark.parametrize("name", OWN)
def test_a_package_exception_is_raised_as_the_clients_own_class_of_that_name(client: Client, name: str) -> None:
    ended = ending(client, "fail_by_our_own", name, ["why"])
    # The client of either package finds the class in its own exceptions, whoever raised it.
    assert name in ended["is"], ended
    assert ended["type"] in {name, "CeleriacError"}
    assert ended["args"][:1] == ["why"]


def test_retries_used_up_end_with_the_exception_that_was_given(client: Client) -> None:
    ended = ending(client, "give_up", True)
    assert (ended["state"], ended["type"], ended["args"]) == ("FAILURE", "ValueError", ["enough"])


def test_retries_used_up_without_an_exception_say_so(client: Client) -> None:
    ended = ending(client, "give_up", False)
    assert ended["state"] == "FAILURE"
    assert "MaxRetriesExceededError" in ended["is"]


def test_a_soft_time_limit_is_a_failure_by_name(client: Client) -> None:
    ended = ending(client, "soft")
    assert ended["state"] == "FAILURE"
    assert "SoftTimeLimitExceeded" in ended["is"]


def test_a_hard_time_limit_is_a_failure_by_name(client: Client) -> None:
    ended = ending(client, "hard")
    assert ended["state"] == "FAILURE"
    assert "TimeLimitExceeded" in ended["is"]
    assert ended["args"] in ([1], [1.0])


@pytest.mark.never_rerun
def test_the_death_of_the_process_that_ran_it_is_a_failure_by_name(client: Client) -> None:
    ended = ending(client, "die")
    assert ended["state"] == "FAILURE"
    assert "WorkerLostError" in ended["is"]


def test_a_rejected_task_is_a_failure_by_name(client: Client) -> None:
    ended = ending(client, "rejected")
    assert ended["state"] == "FAILURE"
    assert "Reject" in ended["is"]


def test_an_ignored_task_stores_nothing(client: Client, fleet: MixedFleet) -> None:
    name = f"ignored-{client.side}-{client.default_queue}"
    task_id = client.send("ignored", name)
    eventually(lambda: fleet.notes(name) == [task_id])
    # The next task is run by the time the state could have been stored.
    assert client.call("add", 1, 1) == 2
    assert client.play("state", task_id=task_id)["state"] == "PENDING"


@on(REDIS, BOTH)
def test_a_started_task_that_tracks_it_is_seen_as_started(client: Client, fleet: MixedFleet) -> None:
    gate = f"started-{client.side}-{client.default_queue}"
    task_id = client.send("gated", gate)
    seen = client.play("state_becomes", task_id=task_id, wanted="STARTED")
    assert set(seen["info"]) == {"pid", "hostname"}
    assert seen["info"]["hostname"] == f"{client.default_queue}@interop"
    fleet.open(gate)
    assert client.play("state_becomes", task_id=task_id, wanted="SUCCESS")["info"] == "open"


@on(REDIS, BOTH)
def test_a_state_of_the_task_s_own_is_seen_with_its_details(client: Client, fleet: MixedFleet) -> None:
    gate = f"progress-{client.side}-{client.default_queue}"
    task_id = client.send("progress", gate)
    assert client.play("state_becomes", task_id=task_id, wanted="PROGRESS")["info"] == {"done": 3, "of": 7}
    fleet.open(gate)
    assert client.play("state_becomes", task_id=task_id, wanted="SUCCESS")["info"] == "done"


@on(REDIS, BOTH)
def test_a_retry_is_seen_with_its_reason_until_the_task_has_succeeded(client: Client, fleet: MixedFleet) -> None:
    gate = f"retried-{client.side}-{client.default_queue}"
    task_id = client.send("retries_late", 0.1, gate)
    seen = client.play("state_becomes", task_id=task_id, wanted="RETRY")
    assert (seen["info"]["type"], seen["info"]["args"]) == ("KeyError", ["later"])
    fleet.open(gate)
    assert client.play("state_becomes", task_id=task_id, wanted="SUCCESS")["info"] == "at last"


@on(REDIS, RPC, BOTH)
def test_a_revoked_task_that_waits_ends_as_revoked(client: Client) -> None:
    task_id = client.send("add", 1, 2, countdown=3 * SCALE)
    client.play("revoke", task_id=task_id)
    ended = client.play("ending_of", task_id=task_id)
    assert (ended["state"], ended["type"], ended["args"]) == ("REVOKED", "TaskRevokedError", ["revoked"])


@on(REDIS, RPC, BOTH)
def test_a_running_task_is_revoked_with_terminate(client: Client, fleet: MixedFleet) -> None:
    gate = f"never-{client.side}-{client.default_queue}"
    task_id = client.send("gated", gate)
    eventually(lambda: fleet.notes(f"{gate}.begun") == [task_id])
    client.play("revoke", task_id=task_id, terminate=True)
    ended = client.play("ending_of", task_id=task_id)
    assert (ended["state"], ended["type"]) == ("REVOKED", "TaskRevokedError")


@on(REDIS, RPC, BOTH)
def test_a_result_of_either_worker_is_forgotten_by_either_client(client: Client) -> None:
    task_id = client.send("add", 1, 2)
    assert client.play("result", task_id=task_id) == 3
    client.play("forget", task_id=task_id)
    assert client.play("state", task_id=task_id)["state"] == "PENDING"


@pytest.mark.proof_variants("yaml|msgpack")
@pytest.mark.parametrize("serializer", ["yaml", "msgpack", "pickle"])
def test_results_in_any_serializer_are_read_by_the_other_side(make_stage: Any, serializer: str) -> None:
    stage = make_stage(result_serializer=serializer)
    for side in (OURS, THEIRS):
        stage.start(side, "-c", "1", name=f"{side}-{serializer}", queues=f"{side}-{serializer}")
    for worker in stage.workers:
        worker.ready()
    for reader in (OURS, THEIRS):
        client = stage.client(reader, f"{reader}-{serializer}")
        for runner in (OURS, THEIRS):
            queue = f"{runner}-{serializer}"
            assert client.call("same", {"text": "ü", "n": 1}, queue=queue) == {"text": "ü", "n": 1}
            ended = ending(client, "fail", "builtins", "ValueError", ["why"], queue=queue)
            assert (ended["type"], ended["args"]) == ("ValueError", ["why"])


@pytest.mark.proof  # CI tests each side alone
def test_compressed_results_are_read_by_the_other_side(make_stage: Any) -> None:
    stage = make_stage(result_compression="zlib")
    for side in (OURS, THEIRS):
        stage.start(side, "-c", "1", name=f"{side}-zlib", queues=f"{side}-zlib")
    for worker in stage.workers:
        worker.ready()
    for reader in (OURS, THEIRS):
        client = stage.client(reader, f"{reader}-zlib")
        for runner in (OURS, THEIRS):
            assert client.call("same", "x" * 5000, queue=f"{runner}-zlib") == "x" * 5000


RECORDS = {
    "success": ("add", [1, 2], {}),
    "failure": ("fail", ["builtins", "ValueError", ["why"]], {}),
    "expired": ("add", [1, 1], {"expires": -5}),
    "rejected": ("rejected", [], {}),
}


@pytest.mark.proof_variants("False")
@on(REDIS)
@pytest.mark.parametrize("extended", [False, True])
def test_records_lie_on_the_server_with_the_fields_that_celery_writes(
    make_stage: Any, stored: Any, extended: bool
) -> None:
    stage = make_stage(result_extended=extended)
    for side in (OURS, THEIRS):
        stage.start(side, "-c", "1", name=f"{side}-{extended}", queues=f"{side}-records")
    for worker in stage.workers:
        worker.ready()
    for name, (task, args, options) in RECORDS.items():
        if extended and name == "expired":
            continue  # ours does not decode what it does not run, and so has no arguments to tell
        written = {}
        for side in (OURS, THEIRS):
            client = stage.client(THEIRS, f"{side}-records")
            task_id = client.send(task, *args, **options)
            client.play("ending_of", task_id=task_id)
            key = f"celery-task-meta-{task_id}"
            record = json.loads(stored.get(key))
            assert 0 < stored.ttl(key) <= 600
            written[side] = [(field, type(value).__name__) for field, value in record.items()]
        assert written[OURS] == written[THEIRS], name
