"""Flower, a monitor of Celery, sees our workers and tasks through its HTTP interface."""

from __future__ import annotations

import json
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest

from interop.stage import OURS, REDIS, RPC, THEIRS, MixedFleet, Process, eventually
from interop.worlds import on
from support.servers.ports import free_port
from support.waiting import SCALE

pytestmark = [pytest.mark.slow, on(REDIS, RPC)]


class Flower(Process):
    """The real Flower on a free port."""

    def __init__(self, stage: MixedFleet) -> None:
        self.port = free_port()
        words = ["-m", "celery", "-A", "their_app", "flower", f"--port={self.port}", "--address=127.0.0.1"]
        words += [f"--inspect-timeout={1000 * SCALE}"]
        if stage.place.vhost is not None:
            words += [f"--broker-api={stage.place.vhost.server.management_url}/api/"]
        super().__init__(stage.place, THEIRS, words)

    def get(self, path: str, **query: Any) -> Any:
        """The answer to a GET."""
        url = f"http://127.0.0.1:{self.port}/api/{path}?{urllib.parse.urlencode(query)}"
        with urllib.request.urlopen(url, timeout=20) as answer:
            return json.load(answer)

    def post(self, path: str, body: Any = None, **query: Any) -> Any:
        """The answer to a POST."""
        url = f"http://127.0.0.1:{self.port}/api/{path}?{urllib.parse.urlencode(query)}"
        data = json.dumps(body or {}).encode()
        with urllib.request.urlopen(urllib.request.Request(url, data=data, method="POST"), timeout=20) as answer:
            return json.load(answer)

    def workers(self) -> dict[str, Any]:
        """The workers it knows, after asking them; nothing while it starts."""
        with suppress(OSError):
            return self.get("workers", refresh=1)
        return {}


@pytest.fixture(scope="module")
def flower(fleet: MixedFleet) -> Iterator[Flower]:
    """Flower beside workers of both sides."""
    made = Flower(fleet)
    try:
        eventually(
            lambda: {"ours@interop", "theirs@interop"} <= set(made.workers()), 40, "flower lists workers of both"
        )
        yield made
    finally:
        made.kill()


def test_workers_are_listed_with_all_that_celery_s_own_have(flower: Flower) -> None:
    def told() -> list[dict[str, Any]] | None:
        workers = flower.workers()
        found = [workers.get(f"{side}@interop", {}) for side in (OURS, THEIRS)]
        return found if all({"active_queues", "conf", "registered", "stats"} <= set(each) for each in found) else None

    ours, theirs = eventually(told, what="both have answered all questions in time")
    assert set(theirs) - {"autoscaler"} <= set(ours)
    assert ours["active_queues"][0]["name"] == OURS
    assert "jobs.add" in ours["registered"]
    assert ours["stats"]["pool"]["max-concurrency"] == 2


def test_tasks_on_our_workers_are_listed_from_their_events(flower: Flower, fleet: MixedFleet) -> None:
    task_id = fleet.client(OURS, OURS).send("add", 4, 5)

    def seen() -> Any:
        with suppress(urllib.error.HTTPError):
            info = flower.get(f"task/info/{task_id}")
            return info if info["state"] == "SUCCESS" else None
        return None

    info = eventually(seen)
    assert (info["name"], info["args"], info["result"]) == ("jobs.add", "(4, 5)", "9")
    assert info["worker"] == "ours@interop"
    assert task_id in flower.get("tasks", workername="ours@interop")


def test_a_task_sent_by_flower_is_run_by_our_worker(flower: Flower, fleet: MixedFleet) -> None:
    answer = flower.post("task/apply/jobs.add", {"args": [1, 2], "queue": OURS})
    assert (answer["state"], answer["result"]) == ("SUCCESS", 3)


def test_actions_of_flower_are_done_by_our_worker(flower: Flower, fleet: MixedFleet) -> None:
    def add() -> Any:
        # It waits a second for the answer.
        with suppress(urllib.error.HTTPError):
            return flower.post("worker/queue/add-consumer/ours@interop", queue="from-flower")

    added = eventually(add)
    assert "add consumer from-flower" in added["message"]
    assert fleet.client(OURS, "from-flower").call("add", 2, 2) == 4
    with suppress(urllib.error.HTTPError):
        flower.post("worker/queue/cancel-consumer/ours@interop", queue="from-flower")
    eventually(
        lambda: [one["name"] for one in flower.workers()["ours@interop"]["active_queues"]] == [OURS],
        what="the queue is left again",
    )


def test_a_revocation_by_flower_reaches_our_worker(flower: Flower, fleet: MixedFleet) -> None:
    client = fleet.client(OURS, OURS)
    task_id = client.send("add", 1, 1, countdown=3 * SCALE)
    flower.post(f"task/revoke/{task_id}")
    ended = client.play("ending_of", task_id=task_id)
    assert (ended["state"], ended["type"]) == ("REVOKED", "TaskRevokedError")


def test_queue_lengths_are_read(flower: Flower) -> None:
    def lengths() -> dict[str, int]:
        return {one["name"]: one["messages"] for one in flower.get("queues/length")["active_queues"]}

    eventually(lambda: lengths().get(OURS) == 0, what="the queue is known to be empty")
