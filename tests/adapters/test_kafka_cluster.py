"""Three Kafka servers with their default timeouts, real workers, and one fault after another."""

import itertools
import threading
import time
from collections import Counter
from contextlib import contextmanager, suppress

import pytest

from adapters import harness
from adapters.test_kafka import SYSTEM
from celeriac.exceptions import OperationalError
from support.servers.catalog import kafka
from support.waiting import eventually

pytestmark = pytest.mark.proof
QUEUE = "orders"
WAIT_S = 120


@contextmanager
def sending(stage):
    """Send tasks all the time, every tenth with a countdown. Yield the names of those that were confirmed."""
    confirmed = []
    stop = threading.Event()

    def send():
        for number in itertools.count():
            with suppress(OperationalError):  # the task may or may not run
                stage.task("step", f"t{number}", 0.02).apply_async(countdown=None if number % 10 else 5 + number % 20)
                confirmed.append(f"t{number}")
            if stop.wait(0.03):
                return

    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield confirmed
    finally:
        stop.set()
        thread.join()


@pytest.mark.never_rerun
def test_no_task_is_lost_to_rebalances_killed_workers_or_killed_leaders(tmp_path):
    SYSTEM.require()
    from confluent_kafka import KafkaException
    from confluent_kafka.admin import AdminClient

    with kafka.cluster(3) as nodes:
        servers = [f"127.0.0.1:{node.run.port}" for node in nodes]
        admin = AdminClient({"bootstrap.servers": ",".join(servers), "log_level": 0})
        eventually(lambda: len(admin.list_topics(timeout=WAIT_S).brokers) == 3, WAIT_S)
        settings = {"broker_url": ";".join(f"kafka://{each}" for each in servers), "task_default_queue": QUEUE}
        settings |= {"broker_transport_options": {"num_partitions": 6}, "worker_lease_s": 6}

        def group():
            own = AdminClient({"bootstrap.servers": ",".join(servers), "log_level": 0})
            (answer,) = own.describe_consumer_groups([f"{QUEUE}-consumer-group"]).values()
            return answer.result()

        def partitions():
            return admin.list_topics(timeout=WAIT_S).topics[QUEUE].partitions

        def has_members(count):
            with suppress(KafkaException):
                return sum(bool(each.assignment.topic_partitions) for each in group().members) == count

        with harness.staged(tmp_path, **settings) as stage:
            long = stage.task("wait_for", "gate").delay()
            starts = tmp_path / "gate.starts"
            stage.begin()
            eventually(starts.exists, WAIT_S)
            assert {len(each.replicas) for each in partitions().values()} == {3}

            with sending(stage) as confirmed:

                def recover(fault):
                    """Wait for a further 50 confirmed tasks and all before them. Return the number of repeated runs."""
                    began = time.monotonic()
                    count = len(confirmed) + 50
                    eventually(lambda: len(confirmed) >= count, WAIT_S)
                    eventually(lambda: {f"-{name}" for name in confirmed[:count]} <= set(stage.steps()), WAIT_S)
                    runs = Counter(step for step in stage.steps() if step[0] == "+")
                    repeated = sum(runs.values()) - len(runs) + len(starts.read_text().split()) - 1
                    print(f"{fault}: {count} tasks done after {time.monotonic() - began:.0f} s, {repeated} repeated")
                    return repeated

                others = [stage.begin() for _ in range(3)]
                eventually(lambda: has_members(4), WAIT_S)
                others[0].stop(within_s=WAIT_S)
                assert recover("three workers joined and one stopped") == 0

                for worker in others[1:]:
                    worker.kill_all()
                stage.begin()
                recover("two workers were killed")
                assert starts.read_text() == "started\n"

                for role in ("a partition's leader", "the group's coordinator"):
                    victim = nodes[partitions()[0].leader if "leader" in role else group().coordinator.id]
                    victim.kill()
                    recover(f"{role} was killed")
                    victim.start()
                    eventually(lambda: all(len(each.isrs) == 3 for each in partitions().values()), WAIT_S)

            (tmp_path / "gate").touch()
            assert long.get(WAIT_S) == "gate"
            eventually(lambda: {f"-{name}" for name in confirmed} <= set(stage.steps()), WAIT_S)
            print(f"{len(confirmed)} tasks; the long task started {len(starts.read_text().split())} times")


def test_workers_with_a_backlog_of_slow_tasks_pause_for_under_a_second(tmp_path):
    SYSTEM.require()
    with kafka.cluster(1) as (node,):
        settings = {"broker_url": f"kafka://127.0.0.1:{node.run.port}", "worker_lease_s": 30}
        with harness.staged(tmp_path, **settings) as stage:
            for number in range(100):
                stage.task("step", f"t{number}", 5).delay()
            for name in "ab":
                stage.begin("celeriac", "-c", "1", "-n", name)

            def time_of_start(count):
                eventually(lambda: sum(step[0] == "+" for step in stage.steps()) >= count, WAIT_S)
                return time.monotonic()

            began = time_of_start(4)
            assert time_of_start(4 + 2 * 4) - began < 4 * (5 + 1)
