"""The outcomes of the members of a call, when their workers are killed or cannot reach the caller's state store."""

import time
from contextlib import closing

import pytest

from celeriac.result import Progress
from support.databases import new_url
from support.doctor import write
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Site, stop_between_writes

pytestmark = [pytest.mark.slow, pytest.mark.delays]

CODE = """
    import os
    import time
    from pathlib import Path
    from celeriac import Celeriac, durable, group

    app = Celeriac("jobs")
    app.conf.update(state_backend=os.environ.get("STATE"), result_serializer=os.environ.get("FORMAT", "json"))

    @app.task
    def note(text):
        with open("notes", "a") as file:
            print(text, file=file)

    @app.task
    def gate(name):
        note(name)
        while not Path(f"{name}.go").exists():
            time.sleep(0.02)
        return 1 / 0 if name == "declined" else name

    @app.task(acks_late=False)
    def once():
        return gate("once")

    @app.task(durable=True)
    def careful():
        return durable.call("one", once.s().set(queue="members"), timeout=3600)

    @app.task(durable=True)
    def order():
        members = [gate.s(name).set(queue="members", task_id=name) for name in ("paid", "declined")]
        members[0].link(note.si("receipt"))
        durable.call("all", group(*members, gate.s("last")), propagate=False)
        return [app.AsyncResult(name).state for name in ("paid", "declined")]

    @app.task(durable=True)
    def single(timeout=None):
        return durable.call("one", group([gate.s("only").set(queue="members")]), timeout=timeout)
"""


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    "store", ["redis", *(pytest.param(name, marks=pytest.mark.proof) for name in ("sqlite", "postgres", "rabbit"))]
)
def test_a_kill_before_the_acknowledgement_strands_no_caller_and_repeats_no_member(store, tmp_path, request):
    if store in ("redis", "rabbit"):
        broker, backend = request.getfixturevalue(f"{store}_url"), request.getfixturevalue("redis_url")
    else:
        broker = backend = new_url(request, store, tmp_path)
    write(tmp_path, jobs=CODE + f"\n    app.conf.worker_lease_s = {4 * SCALE}\n")
    with closing(Site(tmp_path, "jobs", broker, backend)) as site:
        site.start_worker("-c", "2", "-n", "callers")
        doomed = site.start_worker("-c", "4", "-n", "doomed", "-Q", "members")
        order, single, careful = map(site.send, ["order", "single", "careful"])
        eventually(lambda: len(site.lines("notes")) == 5, WAIT_S)

        # The children end their tasks, and the node commits none of them.
        stop_between_writes(doomed.node, tmp_path)
        for name in ("paid", "declined", "only", "once"):
            site.release(name)
        eventually(lambda: order.progress() == Progress(2, 3) and single.progress() == Progress(1, 1), WAIT_S)
        assert careful.get(WAIT_S) == "once"
        doomed.kill_all()

        site.release("last")
        assert order.get(WAIT_S) == ["SUCCESS", "FAILURE"]

        successor = site.start_worker("-c", "1", "-n", "successor", "-Q", "members", "-l", "info")
        assert single.get(WAIT_S) == ["only"]
        eventually(lambda: successor.output().count("does not run again") == 3, WAIT_S)
        eventually(lambda: "receipt" in site.lines("notes"), WAIT_S)
        assert sorted(site.lines("notes")) == ["declined", "last", "once", "only", "paid", "receipt"]

        # The repeated settlement leaves the error to the caller too.
        assert successor.stop() == 0
        assert site.app.operations.failures.retry("declined").count == 0


@pytest.mark.parametrize(
    "environment",
    [
        pytest.param({"STATE": "sqlite:///other.db"}, id="other store"),
        pytest.param({"FORMAT": "msgpack"}, id="other format", marks=pytest.mark.proof),
        pytest.param({"STATE": "redis://127.0.0.1:1"}, id="store is down", marks=pytest.mark.proof),
    ],
)
def test_a_worker_that_cannot_store_an_outcome_sends_it_with_its_time(environment, tmp_path):
    timeout_s = 4 * SCALE
    write(tmp_path, jobs=CODE)
    with closing(Site(tmp_path, "jobs", f"sqlite:///{tmp_path}/celeriac.db")) as site:
        site.start_worker("-c", "1", "-n", "callers")
        site.start_worker("-c", "1", "-n", "members", "-Q", "members", environment=environment)
        result = site.send("single", timeout_s, priority="normal")
        eventually(lambda: site.lines("notes"), WAIT_S)
        site.send("gate", "busy")
        eventually(lambda: len(site.lines("notes")) == 2, WAIT_S)

        site.release("only")
        time.sleep(timeout_s)
        assert result.progress() == Progress(0, 1)
        site.release("busy")
        assert result.get(WAIT_S) == ["only"]


ATOMIC_CODE = """
    from celeriac import Celeriac, durable, group

    app = Celeriac("jobs")

    @app.task(bind=True, atomic=True)
    def book(self, seat):
        self.connection.exec_driver_sql("CREATE TABLE IF NOT EXISTS seats (seat int UNIQUE INITIALLY DEFERRED)")
        self.connection.exec_driver_sql(f"INSERT INTO seats VALUES ({seat})")
        return seat

    @app.task(durable=True)
    def order():
        return [type(durable.call("book", book.s(7), propagate=False)).__name__ for _ in range(2)]
"""


@pytest.mark.proof
def test_an_atomic_member_succeeds_only_with_its_commit(tmp_path, postgres_url):
    write(tmp_path, jobs=ATOMIC_CODE)
    with closing(Site(tmp_path, "jobs", postgres_url)) as site:
        site.start_worker("-c", "1")
        assert site.send("order").get(WAIT_S) == ["int", "IntegrityError"]
