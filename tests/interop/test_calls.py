"""Single tasks, all four ways: what a client of either package sends, a worker of either runs, and the client reads."""

from __future__ import annotations

import sys

import pytest

from interop.stage import BOTH, OURS, REDIS, RPC, THEIRS, Client, MixedFleet, eventually
from interop.worlds import on
from support.waiting import limit_s

pytestmark = [pytest.mark.slow, pytest.mark.proof_repeats]

LIBRARIES = {"zstd": "compression.zstd" if sys.version_info >= (3, 14) else "backports.zstd", "brotli": "brotli"}


def test_a_task_is_run_and_its_result_read(client: Client) -> None:
    assert client.call("add", 2, 3) == 5


def test_keywords_and_text_of_any_language_arrive_as_they_were_sent(client: Client) -> None:
    sent = {"naïve": "Ünïcødé 🥕", "deep": {"list": [1, None, True, 2.5]}}
    assert client.call("echo", 1, "zwei", kwargs=sent) == {"args": [1, "zwei"], "kwargs": sent}


def test_nested_arguments_arrive_as_they_were_sent(client: Client) -> None:
    sent = {"é": [2**70, 1e16, 1e-7, -0.0, "\x00\u2028🥕", {"": []}]}
    assert client.call("echo", sent, [sent]) == {"args": [sent, [sent]], "kwargs": {}}


def test_a_task_sent_by_its_name_is_run(client: Client) -> None:
    assert client.play("by_name", task="add", args=[4, 5]) == 9


@on(REDIS, BOTH)
@pytest.mark.parametrize("worker", [OURS, THEIRS])
def test_our_protocol_1_message_is_run(fleet: MixedFleet, worker: str) -> None:
    assert fleet.client(OURS, worker).play("first_protocol", args=[1, 2]) == [3, 113]


def test_values_of_types_that_json_does_not_have_arrive_as_these_types(client: Client) -> None:
    seen = client.play("typed_values")
    assert seen["there"] == ["datetime", "date", "time", "Decimal", "UUID", "bytes", "bytes"]
    assert seen["same"], seen["back"]


def test_large_arguments_arrive_with_the_same_values(client: Client) -> None:
    assert client.play("large_values") == []


def test_a_task_retries_until_it_is_done(client: Client) -> None:
    assert client.call("flaky", 3) == 3


def test_a_countdown_is_waited_for(client: Client) -> None:
    late_s = client.play("eta", seconds=1.5)
    assert -0.1 < late_s < limit_s(10)


@on(REDIS, RPC)
@pytest.mark.parametrize("hours_east", [0, 5.5, -8])
def test_a_date_in_any_zone_is_waited_for(client: Client, hours_east: float) -> None:
    late_s = client.play("eta_as_date", seconds=1.5, hours_east=hours_east)
    assert -0.1 < late_s < limit_s(10)


@pytest.mark.proof_variants("rabbitmq")  # it drops an expired message unless a consumer happens to wait
def test_an_expired_task_ends_as_revoked(client: Client) -> None:
    ended = client.play("ending", task="add", args=[1, 1], options={"expires": -5})
    assert (ended["state"], ended["type"], ended["args"]) == ("REVOKED", "TaskRevokedError", ["expired"])


def test_a_task_that_does_not_expire_in_time_is_run(client: Client) -> None:
    assert client.call("add", 1, 1, expires=60) == 2


@pytest.mark.parametrize("serializer", ["json", "yaml", "msgpack", "pickle"])
@pytest.mark.parametrize("compression", [None, "zlib", "bzip2", "lzma", "zstd", "brotli"])
@on(REDIS, RPC)
def test_every_serializer_and_compression_is_read(client: Client, serializer: str, compression: str | None) -> None:
    if compression in LIBRARIES:
        pytest.importorskip(LIBRARIES[compression])
    options = {"serializer": serializer} | ({"compression": compression} if compression else {})
    sent = {"text": "ü" * 300, "numbers": [1, 2.5, -3]}
    assert client.call("same", sent, **options) == sent


@on(REDIS, BOTH)
def test_results_are_read_by_clients_of_both(client: Client, fleet: MixedFleet) -> None:
    task_id = client.send("same", {"for": "both"})
    for side in (OURS, THEIRS):
        assert fleet.client(side, OURS).play("result", task_id=task_id) == {"for": "both"}


def test_a_task_with_an_ignored_result_runs_and_stays_pending(client: Client, fleet: MixedFleet) -> None:
    name = f"silent-{client.side}-{client.default_queue}"
    task_id = client.send("silent", name, "done")
    eventually(lambda: fleet.notes(name) == ["done"])
    assert client.play("state", task_id=task_id)["state"] == "PENDING"


def test_a_task_knows_its_id_its_root_and_its_own_headers(client: Client) -> None:
    about = client.call("about", headers={"tenant": "t1"}, time_limit=50, soft_time_limit=40)
    assert about["id"] == about["root_id"] == about["correlation_id"]
    assert about["parent_id"] is None
    assert about["retries"] == 0
    assert about["routing_key"] == client.default_queue
    assert about["timelimit"] == [50, 40]
    assert (about["headers"] or {}).get("tenant") == "t1"


@on(REDIS, BOTH)
def test_a_task_sent_from_a_task_is_listed_as_its_child(client: Client) -> None:
    seen = client.play("children")
    assert seen["seen"] == [seen["child"]]
    assert seen["value"] == 9


def test_a_result_that_cannot_be_encoded_is_a_failure(client: Client) -> None:
    ended = client.play("ending", task="cannot_be_told")
    assert ended["state"] == "FAILURE"
    assert ended["type"] == "EncodeError"


@pytest.mark.parametrize("number", [0, 3, 6, 9])
def test_every_priority_is_taken(client: Client, number: int) -> None:
    assert client.call("add", number, 1, priority=number) == number + 1
