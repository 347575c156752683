import logging
import random
import subprocess
import sys
import time
from contextlib import ExitStack, closing

import pytest

from adapters import harness
from celeriac._core.model.message import Ack, Bury, Message, Settlement
from celeriac.adapters.base.errors import StoreRejected
from celeriac.adapters.extra.kafka.config import DELAYED_SUFFIX, EVENT_HUBS_LIMITS
from support.servers import catalog
from support.servers.catalog import kafka
from support.waiting import eventually


def settings(place):
    options = {
        "queue_name_prefix": f"{place.name}.",
        "num_partitions": 2,
        "kafka_consumer_config": {"session.timeout.ms": 2500},
    }
    return {"broker_url": f"confluentkafka://127.0.0.1:{place.port}", "broker_transport_options": options}


SYSTEM = harness.System(
    "Kafka",
    "broker",
    settings,
    server="kafka",
    driver="confluent_kafka",
    skips={"TestBus": "the bus is in the state store, and is tested with the file system broker"},
)
globals().update(harness.tests_of(SYSTEM))


class TestEndToEnd(globals()["TestEndToEnd"]):
    @pytest.fixture
    def mixed(self, tmp_path):
        # Celery has no queue_name_prefix.
        own = {"task_default_queue": harness.Place(tmp_path, 0).name, "broker_transport_options": {"num_partitions": 4}}
        with self.stage(tmp_path, worker_enable_remote_control=False, **own) as stage:
            yield stage

    @pytest.mark.never_rerun
    def test_workers_of_both_libraries_share_a_topic_and_run_each_task_once(self, mixed):
        mixed.task("add", 1, 2).delay()
        mixed.begin("celery")
        mixed.begin()
        group = f"{mixed.app.conf.task_default_queue}-consumer-group"
        admin = admin_client()

        def shares():
            members = admin.describe_consumer_groups([group])[group].result().members
            return [len(each.assignment.topic_partitions) for each in members]

        eventually(lambda: shares() == [2, 2], 60)
        names = [f"t{number}" for number in range(60)]
        for result in [mixed.task("step", name).delay() for name in names]:
            result.get(harness.WAIT_S)
        assert sorted(step for step in mixed.steps() if step[0] == "+") == sorted(f"+{name}" for name in names)
        for library in ("celery", "celeriac"):
            (log,) = mixed.folder.glob(f"{library}-*.log")
            assert "jobs.step" in log.read_text()


def admin_client():
    from confluent_kafka.admin import AdminClient

    return AdminClient({"bootstrap.servers": f"127.0.0.1:{catalog.port_of('kafka')}"})


@pytest.fixture
def connect(tmp_path):
    """A function that opens one more broker on the same topics, with further transport options."""
    given = SYSTEM.fresh(tmp_path) | {"worker_lease_s": 120, "task_default_queue": "q"}
    with ExitStack() as stack:

        def connect(state_backend=None, **more):
            options = given["broker_transport_options"] | {"num_partitions": 1} | more
            own = {"broker_transport_options": options, "state_backend": state_backend}
            broker = stack.enter_context(closing(SYSTEM.adapter(given | own)))
            broker.open()
            return broker

        connect.topic = given["broker_transport_options"]["queue_name_prefix"] + "q"
        yield connect


def message(name, queue="q", **fields):
    return Message(name, "t", queue, b"{}", b"[]", **fields)


def take(broker, count, queue="q"):
    got = []
    eventually(lambda: got.extend(broker.take([queue], count - len(got), 0.1)) or len(got) == count, 30)
    return got


def ack(broker, deliveries):
    assert not broker.settle([Settlement(each.receipt, Ack()) for each in deliveries]).stale


def ids(deliveries):
    return [each.message.id for each in deliveries]


def committed(topic):
    from confluent_kafka import ConsumerGroupTopicPartitions

    admin = admin_client()
    (answer,) = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(f"{topic}-consumer-group")]).values()
    return [each.offset for each in answer.result().topic_partitions]


def test_a_busy_worker_passes_on_its_partition_and_keeps_its_task_and_its_countdown(connect):
    first, second = connect(), connect()
    due_at = time.time() + 8
    first.publish([message("countdown", eta_at=due_at), message("long"), message("done"), message("behind")])
    long, done = take(first, 2)
    ack(first, [done])
    # Only the owner of the single partition can deliver this.
    behind = take(second, 1)
    assert ids(behind) == ["behind"]
    ack(second, behind)
    assert not first.extend([long.receipt], 120)
    assert committed(connect.topic) == [0]
    countdown = take(first, 1)
    assert (ids(countdown), time.time() >= due_at) == (["countdown"], True)
    ack(first, countdown)

    def has_reached(offset):
        assert not [*first.take(["q"], 1, 0), *second.take(["q"], 1, 0.1)]
        return committed(connect.topic) == [offset]

    eventually(lambda: has_reached(1), 30)
    ack(first, [long])
    eventually(lambda: has_reached(4), 30)


@pytest.mark.never_rerun
@pytest.mark.parametrize("delayed_each", [3, 5000], ids=["many scattered countdowns", "a long finished run"])
@pytest.mark.parametrize("delay_topics", [True, False])
def test_a_successor_repeats_no_finished_task_and_receives_every_countdown(connect, delayed_each, delay_topics):
    first = connect(delay_topics=delay_topics)
    draw = random.Random(1)
    later = time.time() + 3600
    sent = [message(f"m{n}", eta_at=None if n and draw.randrange(delayed_each) else later) for n in range(12_000)]
    first.publish(sent)
    delayed = sum(each.eta_at is not None for each in sent)
    left = len(sent) - delayed
    while left:
        got = take(first, min(100, left))
        ack(first, got)
        left -= len(got)
    first.publish([message("last")])
    (held,) = take(first, 1)
    first.extend([], 0.1)
    first._disconnect()  # unlike close, this returns no messages
    second = connect()
    assert ids(take(second, 1)) == [held.message.id]
    assert second.admin.purge("q") == delayed


def members(topic):
    admin = admin_client()
    (answer,) = admin.describe_consumer_groups([f"{topic}-consumer-group"]).values()
    return {each.member_id for each in answer.result().members}


def stored(topic):
    """Return the offsets that the first partition has."""
    from confluent_kafka import Consumer, TopicPartition

    with closing(Consumer({"bootstrap.servers": f"127.0.0.1:{catalog.port_of('kafka')}", "group.id": "x"})) as reader:
        return range(*reader.get_watermark_offsets(TopicPartition(topic, 0), 30))


def forget_offsets(topic):
    eventually(lambda: not members(topic), 30)
    admin = admin_client()
    (deleted,) = admin.delete_consumer_groups([f"{topic}-consumer-group"]).values()
    deleted.result()


def idle_until(broker, condition):
    def step():
        assert not broker.take(["q"], 1, 0.1)
        return condition()

    eventually(step, 30)


def test_commits_keep_to_the_size_and_the_rate_that_event_hubs_allows(tmp_path):
    SYSTEM.require()
    limits = {"offset.metadata.max.bytes": 1024, "group.initial.rebalance.delay.ms": 0}
    with kafka.cluster(1, limits) as (node,):
        url = f"confluentkafka://127.0.0.1:{node.run.port}"
        given = {"broker_url": url, "broker_transport_options": {"num_partitions": 1}, "worker_lease_s": 120}
        with closing(SYSTEM.adapter(given | {"broker_connection_timeout": 30})) as broker:
            broker._config.commit_limits = EVENT_HUBS_LIMITS  # the server's name would select them
            broker.open()
            broker.publish([message(f"m{n}") for n in range(2000)])
            got = take(broker, 2000)
            random.Random(1).shuffle(got)

            began = time.monotonic()
            for start in range(0, 2000, 400):  # scattered records take the most room
                ack(broker, got[start : start + 400])
            assert time.monotonic() - began >= 1
            assert not broker.take(["q"], 1, 0.5)


def test_a_busy_worker_stays_in_its_group_while_nobody_wants_its_backlog(connect):
    broker = connect(kafka_consumer_config={})
    names = [f"m{number}" for number in range(3000)]
    broker.publish([message(name) for name in names])
    got = take(broker, 1)
    before = members(connect.topic)
    member = broker._members[connect.topic]
    with member._lock:  # as after minutes of long tasks
        eventually(lambda: member._poll(1100) or len(member._fresh) >= 1100)
    time.sleep(4)
    assert members(connect.topic) == before != set()
    assert ids(got + take(broker, 2999)) == names


def test_a_countdown_leaves_no_lag_outlasts_its_worker_and_is_deleted_when_done(connect):
    first = connect()
    first.publish([message("start")])
    ack(first, take(first, 1))
    due_at = time.time() + 20
    first.publish([message("countdown", eta_at=due_at), message("behind")])
    ack(first, take(first, 1))
    assert committed(connect.topic) == [3]
    assert [(each.queue, each.ready, each.delayed) for each in first.admin.depth()] == [("q", 0, 1)]
    first.close()
    second = connect()
    eventually(lambda: second.admin.depth(["q"])[0].ready == 1, 60)
    assert time.time() >= due_at
    assert ids(second.admin.peek("q", 5)) == ["countdown"]
    (got,) = take(second, 1)
    assert (got.message.id, got.redelivered) == ("countdown", False)
    ack(second, [got])
    second.close()
    assert not stored(connect.topic + DELAYED_SUFFIX)


@pytest.mark.never_rerun
@pytest.mark.parametrize("delay_topics", [True, False])
def test_countdowns_in_any_order_run_once_through_a_rebalance_and_a_stop(connect, delay_topics):
    first, second = (connect(delay_topics=delay_topics, num_partitions=2, kafka_consumer_config={}) for _ in range(2))
    draw = random.Random(1)
    sent = [message(f"m{number}", eta_at=time.time() + draw.uniform(15, 21)) for number in range(6000)]
    first.publish([*sent, message("start")])
    done = []

    def work(brokers):
        for broker in brokers * 5:
            got = broker.take(["q"], 50, 0.01)
            assert all((each.message.eta_at or 0) <= time.time() for each in got)
            ack(broker, got)
            done.extend(ids(got))
        return len(done)

    eventually(lambda: work([first]) > 1, 60)
    eventually(lambda: work([first, second]) > 4000, 120)
    first.close()
    eventually(lambda: work([second]) > len(sent), 120)
    assert sorted(done) == sorted(["start", *(each.id for each in sent)])
    (depth,) = second.admin.depth(["q"])
    assert (depth.ready, depth.delayed, depth.claimed) == (0, 0, 0)


def test_a_worker_without_delay_topics_returns_their_countdowns_to_the_queue(connect):
    first = connect()
    first.publish([message("a", eta_at=time.time() + 3600)])
    idle_until(first, lambda: first._undelivered)
    first.close()
    assert len(stored(connect.topic + DELAYED_SUFFIX)) == 1
    second = connect(delay_topics=False)
    idle_until(second, lambda: second._undelivered)
    second.close()
    assert (len(stored(connect.topic + DELAYED_SUFFIX)), len(stored(connect.topic))) == (0, 2)


def test_a_countdown_beyond_the_retention_goes_to_the_delay_topic_or_is_warned_of(connect, caplog):
    warning = "longer than retention.ms (3600 s)"
    worker = connect(topic_config={"retention.ms": 3_600_000})
    worker.publish([message("within", eta_at=time.time() + 3000)])
    assert warning not in caplog.text
    worker.publish([message("beyond", eta_at=time.time() + 4000)])
    assert warning in caplog.text
    idle_until(worker, lambda: committed(connect.topic) == [2])
    caplog.clear()
    connect().publish([message("direct", eta_at=time.time() + 10**8)])
    assert "longer than" not in caplog.text
    assert (len(stored(connect.topic)), len(stored(connect.topic + DELAYED_SUFFIX))) == (2, 3)


@pytest.mark.parametrize("is_replaced", [False, True], ids=["expired offsets", "a new topic of the same name"])
def test_the_copy_of_the_offsets_skips_exactly_the_finished_tasks(connect, tmp_path, is_replaced):
    state = f"sqlite:///{tmp_path}/state.db"
    first = connect(state)
    assert "offsets.retention.minutes" in "".join(connect().notices())
    assert "offsets.retention.minutes" not in "".join(first.notices())
    first.publish([message(name) for name in "abcd"])
    ack(first, take(first, 3)[::2])
    first.extend([], 0.1)
    first.close()
    forget_offsets(connect.topic)
    second = connect(state)
    expected = ["b", "d"]
    if is_replaced:
        admin = admin_client()
        admin.delete_topics([connect.topic])[connect.topic].result()
        eventually(lambda: connect.topic not in admin.list_topics(timeout=30).topics, 30)
        expected = list("vwxyz")
        second.publish([message(name) for name in expected])
    eventually(lambda: second.admin.depth(["q"])[0].ready == len(expected))
    assert sorted(ids(take(second, len(expected)))) == expected


@pytest.mark.never_rerun
def test_sends_to_new_topics_are_stored_once(connect):
    broker = connect(num_partitions=4)
    queues = [f"new{number}" for number in range(8)]
    for queue in queues:
        broker.publish([message(f"m{number}", queue) for number in range(300)])
    assert [each.ready for each in broker.admin.depth(queues)] == [300] * len(queues)


def test_queues_are_listed_to_another_process_without_the_other_topics(connect):
    from confluent_kafka.admin import NewTopic

    admin = admin_client()
    (created,) = admin.create_topics([NewTopic(f"{connect.topic}-of-another-program", 1, 1)]).values()
    created.result()
    connect().publish([message("a", "mail/é"), message("b", "mail/é", eta_at=time.time() + 3600)])
    assert [(each.queue, each.ready, each.delayed) for each in connect().admin.depth()] == [("mail/é", 1, 1)]


def test_a_count_creates_no_topic(connect):
    broker = connect(kafka_common_config={"allow.auto.create.topics": True})
    assert [each.ready for each in broker.admin.depth(["absent"])] == [0]
    broker.publish([message("a")])  # the server creates topics in order
    topics = admin_client().list_topics(timeout=30).topics
    assert [each for each in topics if each.startswith(connect.topic[:-1])] == [connect.topic]


def test_a_queue_that_has_workers_is_not_purged(connect):
    worker = connect()
    worker.publish([message("a"), message("b")])
    take(worker, 1)
    with pytest.raises(StoreRejected, match="stop them first"):
        connect().admin.purge("q")
    assert ids(take(worker, 1)) == ["b"]


def test_a_dropped_dead_letter_stays_dropped_when_kafka_forgets_the_group(connect):
    broker = connect()
    broker.publish([message("kept"), message("dropped")])
    broker.settle([Settlement(each.receipt, Bury("why")) for each in take(broker, 2)])
    assert broker.admin.drop(["dropped"]) == 1
    broker.close()
    admin = admin_client()
    (deleted,) = admin.delete_consumer_groups([f"{connect.topic[:-1]}celeriac-dead-consumer-group"]).values()
    deleted.result()
    assert ids(connect().admin.dead(None, 10)) == ["kept"]


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("cleanup.policy", "compact"),
        ("retention.ms", "3600000"),
        ("retention.bytes", "1000000"),
        ("unclean.leader.election.enable", "true"),
    ],
)
def test_a_topic_that_can_lose_tasks_is_reported(connect, caplog, setting, value):
    connect(topic_config={setting: value}).take(["q"], 1, 0)
    for notices in (caplog.messages, connect().notices()):
        replicas, risk = [each for each in notices if "Kafka topic" in each]
        assert "has one replica" in replicas
        assert f"{setting}={value}" in risk


def test_a_send_to_a_compacted_topic_is_refused(connect):
    with pytest.raises(StoreRejected, match="INVALID_RECORD"):
        connect(topic_config={"cleanup.policy": "compact"}).publish([message("a")])


def test_tasks_that_the_server_has_deleted_are_reported_and_block_nothing(connect, caplog):
    from confluent_kafka import TopicPartition

    first = connect()
    first.publish([message(name) for name in ("done", "held", "deleted", "kept")])
    ack(first, take(first, 2)[:1])
    first.close()
    admin = admin_client()
    (deleted,) = admin.delete_records([TopicPartition(connect.topic, 0, 3)]).values()
    deleted.result()
    second = connect()
    kept = take(second, 1)
    ack(second, kept)
    assert (ids(kept), committed(connect.topic)) == (["kept"], [4])
    assert "offsets 1 to 2 are gone" in caplog.text


def test_a_worker_without_a_partition_says_so(connect, caplog):
    brokers = [connect(), connect()]
    caplog.set_level(logging.WARNING)
    eventually(lambda: [each.take(["q"], 1, 0.1) for each in brokers] and "fewer partitions" in caplog.text, 60)


def test_a_forked_child_sends_and_exits(tmp_path):
    program = f"""
import os, sys, celeriac
app = celeriac.Celeriac("forks")
app.conf.update({SYSTEM.fresh(tmp_path)!r})
app.send_task("parent")
if not os.fork():
    app.send_task("child")
    sys.exit(0)
assert os.wait()[1] == 0
broker = app._celeriac.make_broker()
broker.open()
print(broker.admin.depth([app.conf.task_default_queue])[0].ready)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=60, check=True, cwd=tmp_path)
    assert done.stdout == b"2\n"


@pytest.mark.never_rerun
@pytest.mark.proof
def test_chaos_loses_nothing():
    SYSTEM.require()
    url = f"kafka://127.0.0.1:{catalog.port_of('kafka')}"
    harness.run_chaos(url, "--tasks", "8000", "--kill-each", "5s", "--recovery-max", "30s")


def test_failures_and_pauses_outlast_a_change_of_the_bootstrap_servers(tmp_path):
    given = SYSTEM.fresh(tmp_path) | {"state_backend": f"sqlite:///{tmp_path}/state.db"}
    url = given["broker_url"]
    with closing(SYSTEM.adapter(given)) as broker:
        broker.open()
        broker.admin.pause("q", True)
        broker.failures.keep(
            [Settlement(None, Bury("failed", failed=True, message=Message("a", "t", "q", b"{}", b"[]")))]
        )
    with closing(SYSTEM.adapter(given | {"broker_url": f"{url};{url.replace('127.0.0.1', 'localhost')}"})) as broker:
        broker.open()
        assert broker.failures.find(["a"])
        assert broker.state.is_paused("q")
