import json
import time
from contextlib import closing
from dataclasses import replace

import pytest
from msgspec import structs

from adapters import harness, test_s3
from celeriac import Celeriac, chord
from celeriac._core.model.errors import BrokerMisconfigured, BrokerRejected, BrokerUnavailable
from celeriac._core.model.marks.attempts import Cause
from celeriac._core.model.message import Ack, Bury, Message, Requeue, Settlement
from celeriac._settings.addresses import worker_lease_s
from celeriac_conformance.proxy import FaultyProxy
from support.waiting import eventually


def settings(place):
    options = {"queue_name_prefix": f"{place.name}-", "region": "us-east-1", "is_secure": False, "wait_time_seconds": 1}
    return {"broker_url": f"sqs://key:secret@127.0.0.1:{place.port}", "broker_transport_options": options}


SYSTEM = harness.System(
    "Amazon SQS",
    "broker",
    settings,
    server="moto",
    driver="boto3",
    tested_on="emulators (moto, ElasticMQ 1.7), stand-in",
    skips={
        "TestBus": "the bus is in the state store, and is tested with the file system broker",
        "many_delayed_messages": "moto needs more than a second per request on a queue of this length",
    },
)
globals().update(harness.tests_of(SYSTEM))
ON_ELASTICMQ = replace(SYSTEM, server="elasticmq", skips={"TestBus": SYSTEM.skips["TestBus"]})
ON_STAND_IN = replace(
    ON_ELASTICMQ, server="strict_sqs", no_celery="the stand-in has only the requests that Celeriac makes"
)


@pytest.fixture(params=[SYSTEM, ON_ELASTICMQ, ON_STAND_IN], ids=lambda system: system.server)
def system(request):
    return request.param


def opened(given, **options):
    broker = SYSTEM.adapter({**given, "broker_transport_options": given["broker_transport_options"] | options})
    broker.open()
    return closing(broker)


def message(name, queue, **fields):
    return Message(name, "t", queue, b"{}", b"[]", **fields)


@pytest.mark.parametrize(("url", "given", "lease_s"), [("sqs://", None, 30), ("sqs://", 4, 4), ("memory://", None, 6)])
def test_the_default_lease_is_longer_than_on_other_brokers(url, given, lease_s):
    assert worker_lease_s(Celeriac(broker=url, worker_lease_s=given, set_as_current=False).conf) == lease_s


@pytest.mark.parametrize(
    ("queue", "properties", "group"),
    [("q", b"", "fair:a"), ("q", b'{"MessageGroupId": "own"}', "own"), ("q.fifo", b"", "default")],
)
def test_the_lane_is_the_group_on_a_standard_queue_also_after_a_release(system, tmp_path, queue, properties, group):
    with opened(system.fresh(tmp_path)) as broker:
        assert broker.facts.lanes == "fair"
        broker.publish([message("a", queue, lane="fair:a", properties=properties)])
        for verdict in (Requeue(), Ack()):
            (got,) = eventually(lambda: broker.take([queue], 1, 0.1))
            assert (broker._delivered[got.receipt.key].received.handle.group, got.message.lane) == (group, "")
            broker.settle([Settlement(got.receipt, verdict)])


def test_arguments_beyond_the_size_limit_travel_through_s3(tmp_path):
    blobs = {**test_s3.SYSTEM.fresh(tmp_path), "task_blob_store": "s3://", "task_blob_bytes_min": 100_000}
    del blobs["result_backend"]
    with harness.staged(tmp_path, **SYSTEM.fresh(tmp_path), **blobs) as stage:
        result = stage.task("add", "x" * 2_000_000, "y").delay()
        stage.begin()
        assert result.get(harness.WAIT_S) == "x" * 2_000_000 + "y"


def test_a_fifo_queue_keeps_its_order_and_a_delayed_message_does_not_block_it(system, tmp_path):
    with opened(system.fresh(tmp_path)) as broker:
        due_at = time.time() + 2
        broker.publish([message("late", "q.fifo", eta_at=due_at), *(message(name, "q.fifo") for name in "abc")])
        seen = []
        for verdict in (Requeue(), Ack(), Ack(), Ack(), Ack()):
            (got,) = eventually(lambda: broker.take(["q.fifo"], 1, 0.1))
            assert got.message.id != "late" or time.time() >= due_at
            seen.append(got.message.id)
            broker.settle([Settlement(got.receipt, verdict)])
        assert "late" in seen
        assert [name for name in seen if name != "late"] in (list("aabc"), list("abc"))


def test_predefined_queues_are_used_under_an_assumed_role_and_others_are_refused(tmp_path, monkeypatch):
    given = SYSTEM.fresh(tmp_path)
    with opened(given) as owner:
        monkeypatch.setenv("AWS_ENDPOINT_URL_STS", owner._endpoint)
        queues, role = {"jobs": {"url": owner._url("real")}}, "arn:aws:iam::123456789012:role/worker"
        with opened(given, predefined_queues=queues, sts_role_arn=role) as broker:
            broker.publish([message("a", "jobs")])
            with pytest.raises(BrokerRejected, match="predefined_queues"):
                broker.publish([message("b", "other")])
            assert any("celeriac-dead" in notice for notice in broker.notices())
        assert [each.message.id for each in owner.take(["real"], 1, 5)] == ["a"]


def with_redrive(broker, queue, receives=2):
    """Create a queue whose messages SQS moves after this many receives. Return a function that counts the moved ones."""
    client, failed = broker._client(queue), f"failed-{queue}"
    policy = {"deadLetterTargetArn": broker._attributes(failed, ["All"])["QueueArn"], "maxReceiveCount": receives}
    attributes = {"VisibilityTimeout": "1", "RedrivePolicy": json.dumps(policy)}
    client.set_queue_attributes(QueueUrl=broker._url(queue), Attributes=attributes)
    return lambda: broker._count(failed).ready


def staged(system, tmp_path, **more):
    return harness.staged(tmp_path, **system.fresh(tmp_path), **more)


def broker_of(stage):
    return opened({name: stage.app.conf[name] for name in ("broker_url", "broker_transport_options")})


@pytest.mark.parametrize(
    ("library", "queue", "then"),
    [("celery", "q", "fail"), ("celeriac", "q", "fail"), ("celeriac", "q", "requeue"), ("celeriac", "q.fifo", "fail")],
)
def test_a_failing_task_runs_as_often_as_the_redrive_policy_says_as_with_celery_5_7(
    system, tmp_path, library, queue, then
):
    if library == "celery" and system.no_celery:
        pytest.skip(system.no_celery)
    late = {"task_acks_late": True, "task_acks_on_failure_or_timeout": False, "worker_enable_remote_control": False}
    with staged(system, tmp_path, task_default_queue=queue, **late) as stage, broker_of(stage) as broker:
        moved = with_redrive(broker, queue, receives=4)
        stage.task("step", "a", 0.6, then).delay()  # long enough to be noted as running, which must count no crash
        after = stage.task("add", 1, 2).delay() if queue.endswith(".fifo") else None
        stage.begin(library)
        eventually(moved, 60)
        assert stage.steps() == ["+a"] * 4
        assert after is None or after.get(harness.WAIT_S) == 3
        assert moved() == 1
        assert not broker.admin.dead(None, 10)


@pytest.mark.parametrize("queue", ["q", "q.fifo"])
def test_hand_backs_do_not_count_towards_the_redrive_policy(system, tmp_path, queue):
    with opened(system.fresh(tmp_path)) as broker:
        moved = with_redrive(broker, queue, receives=1)
        broker.publish([message("a", queue)])
        for verdict in (Requeue(), Requeue(0.1), Requeue(crashed=True), Requeue(), Bury("crashed too often")):
            (got,) = eventually(lambda: broker.take([queue], 1, 0.1))
            assert not broker.settle([Settlement(got.receipt, verdict)]).stale
        assert [(each.message.id, each.crashes) for each in broker.admin.dead(None, 10)] == [("a", 1)]
        assert not moved()


@pytest.mark.never_rerun
def test_without_a_state_store_failures_under_a_redrive_policy_count_no_crash(system, tmp_path):
    with opened(system.fresh(tmp_path)) as broker:
        with_redrive(broker, "q", receives=10)
        broker.publish([message("a", "q")])
        for _ in range(8):
            (got,) = eventually(lambda: broker.take(["q"], 1, 0.1))
            assert got.crashes == 0
            broker.settle([Settlement(got.receipt, Requeue(cause=Cause.REQUEUED))])


@pytest.mark.never_rerun
def test_a_kept_failure_is_neither_redriven_nor_discarded_as_a_duplicate(system, tmp_path):
    with opened(system.fresh(tmp_path) | {"state_backend": f"sqlite:///{tmp_path}/state.db"}) as broker:
        moved = with_redrive(broker, "q.fifo", receives=1)
        broker.publish([structs.replace(message("a", "q.fifo"), properties=b'{"MessageDeduplicationId": "order-1"}')])
        for _ in range(2):
            (got,) = eventually(lambda: broker.take(["q.fifo"], 1, 0.1))
            broker.settle([Settlement(got.receipt, Bury("failed", by_task=True, failed=True))])
            assert broker.admin.revive(["a"]) == 1
        assert not moved()


def test_listing_dead_letters_does_not_redrive_them(system, tmp_path):
    given = system.fresh(tmp_path)
    with opened(given) as owner:
        with_redrive(owner, "q", receives=1)
        attributes = {"RedrivePolicy": owner._attributes("q", ["All"])["RedrivePolicy"]}
    with opened(given, **{"sqs-creation-attributes": attributes}) as broker:
        broker.publish([message("a", "new")])
        (got,) = eventually(lambda: broker.take(["new"], 1, 0.1))
        broker.settle([Settlement(got.receipt, Bury("unreadable"))])
        assert [len(broker.admin.dead(None, 10)) for _ in range(3)] == [1, 1, 1]


@pytest.mark.parametrize("verdict", [Bury("unreadable"), Bury("unknown", parked=True)])
def test_without_a_predefined_queue_for_it_a_dead_letter_is_left_to_the_redrive_policy(system, tmp_path, verdict):
    given = system.fresh(tmp_path)
    with opened(given) as owner, opened(given, predefined_queues={"q": {"url": owner._url("q")}}) as broker:
        moved = with_redrive(owner, "q", receives=1)
        broker.publish([message("a", "q")])
        (got,) = eventually(lambda: broker.take(["q"], 1, 0.1))
        assert not broker.settle([Settlement(got.receipt, verdict)]).stale
        eventually(lambda: not broker.take(["q"], 1, 0.1) and moved())


@pytest.mark.never_rerun
def test_a_fifo_group_runs_in_order_across_a_crash_and_a_rate_limit_while_others_run_beside_it(system, tmp_path):
    limited = {"jobs.step": {"rate_limit": "2/s"}}
    with staged(system, tmp_path, task_default_queue="q.fifo", task_annotations=limited) as stage:
        for number in range(20):  # short tasks, which raise the prefetch limit
            stage.task("add", 1, 2).apply_async(MessageGroupId=f"other-{number}")
        for name, seconds, then in (("a", 1, ""), ("b", 0, "crash"), ("c", 1, ""), ("d", 0, ""), ("e", 0, "")):
            stage.task("step", name, seconds, then).apply_async(MessageGroupId="account")
        stage.task("wait_for", "gate").apply_async(MessageGroupId="blocked")
        stage.begin()
        eventually(lambda: "-e" in stage.steps(), 60)
        assert " ".join(stage.steps()) == "+a -a +b +b -b +c -c +d -d +e -e"


def test_the_next_message_of_a_group_does_not_wait_for_a_long_poll_to_end(system, tmp_path):
    """In moto 5.2, a long poll skips the groups that were in flight when it began."""
    with opened(system.fresh(tmp_path), wait_time_seconds=20) as broker:
        broker.publish([message(name, "q.fifo") for name in "ab"])
        (first,) = broker.take(["q.fifo"], 2, 5.0)
        assert not broker.take(["q.fifo"], 1, 1.0)
        broker.settle([Settlement(first.receipt, Ack())])
        (second,) = broker.take(["q.fifo"], 1, 5.0)  # on other servers, the long poll may bring it
        assert (first.message.id, second.message.id) == ("a", "b")


def count_requests(broker):
    """Return a list that receives the name of each request that the broker makes from now on."""
    requests = []
    for wait_s in {0, broker._wait_s}:
        events = broker._client("q", wait_s).meta.events
        events.register("before-send", lambda event_name, **_: requests.append(event_name))
    return requests


@pytest.mark.never_rerun
@pytest.mark.parametrize(("wait_time_seconds", "requests_max"), [(20, 0), (0, 6)])
def test_idle_queues_are_long_polled_or_else_polled_once_a_second(system, tmp_path, wait_time_seconds, requests_max):
    given, queues = system.fresh(tmp_path), ["a", "b", "c"]
    with opened(given, wait_time_seconds=wait_time_seconds) as broker, opened(given) as sender:
        requests = count_requests(broker)
        for _ in range(3):
            assert not broker.take(queues, 1, 1.0)
        requests.clear()
        for _ in range(5):  # longer than the connection timeout, which must not end a long poll
            assert not broker.take(queues, 1, 1.0)
        assert len(requests) <= requests_max * len(queues)
        sender.publish([message("late", "c")])
        assert [each.message.id for each in broker.take(queues, 1, 10.0)] == ["late"]


def test_a_message_that_a_long_poll_brings_to_a_busy_worker_goes_to_another(system, tmp_path):
    given = system.fresh(tmp_path)
    with opened(given, wait_time_seconds=20, lease_s=600) as busy, opened(given) as other:
        moved = with_redrive(other, "q", receives=1)
        assert not busy.take(["q"], 1, 1.0)
        other.publish([message("a", "q")])
        eventually(lambda: not busy._long_polls)
        (got,) = eventually(lambda: other.take(["q"], 1, 0.1))
        assert (got.redelivered, moved()) == (False, 0)


@pytest.mark.parametrize("value", [21, -1, 0.5, "10"])
def test_a_wait_time_that_sqs_does_not_allow_is_refused(tmp_path, value):
    with pytest.raises(BrokerMisconfigured, match="wait_time_seconds"):
        opened(SYSTEM.fresh(tmp_path), wait_time_seconds=value)


@pytest.mark.never_rerun
def test_a_send_whose_reply_is_lost_is_repeated_and_a_refused_connection_stores_nothing(system, tmp_path):
    given = system.fresh(tmp_path)
    port = int(given["broker_url"].rpartition(":")[2])
    with FaultyProxy(("127.0.0.1", port)) as proxy, opened(given) as direct:
        with opened({**given, "broker_url": f"sqs://key:secret@127.0.0.1:{proxy.port}"}) as broker:
            broker.publish([message("first", "q")])
            proxy.cut_after(0)
            broker.publish([message("second", "q")])

            proxy.refuse()
            with pytest.raises(BrokerUnavailable) as caught:
                broker.publish([message("third", "q")])
            assert not caught.value.maybe_sent
        assert direct.admin.depth(["q"])[0].ready == 3


def test_a_creation_attribute_that_the_service_refuses_is_a_configuration_error(tmp_path):
    attributes = {"sqs-creation-attributes": {"RedrivePolicy": "{}"}}
    with opened(ON_ELASTICMQ.fresh(tmp_path), **attributes) as broker, pytest.raises(BrokerMisconfigured):
        broker.publish([message("a", "q")])


def test_a_failure_belongs_to_the_apps_that_have_its_predefined_queue(tmp_path):
    given = SYSTEM.fresh(tmp_path) | {"state_backend": f"sqlite:///{tmp_path}/state.db"}
    with opened(given) as owner:
        live, staging, mail = ({"url": owner._url(name)} for name in ("live", "staging", "mail"))
    with opened(given, predefined_queues={"q": live}) as broker:
        broker.failures.keep([Settlement(None, Bury("failed", failed=True, message=message("a", "q")))])
    for queues, count in (({"q": staging, "mail": mail}, 0), ({"mail": mail, "q": live}, 1)):
        with opened(given, predefined_queues=queues) as broker:
            assert len(broker.failures.groups()) == len(broker.failures.page(limit=5).letters) == count
            assert broker.failures.revive(["a"], None).messages == count
            assert not broker.failures.find(["a"])


def test_the_retry_of_a_chord_whose_body_was_refused_does_not_deny_that_it_can_run(tmp_path):
    given = SYSTEM.fresh(tmp_path)
    with opened(given) as owner:
        queues = {name: {"url": owner._url(name)} for name in ("celery", "celeriac-dead", "celeriac-parked")}
    given["broker_transport_options"]["predefined_queues"] = queues
    with harness.staged(tmp_path, **given, task_keep_failures=False) as stage:
        stage.begin()
        chord([stage.task("add", 1, 2)], stage.task("total").set(queue="missing"), app=stage.app).delay()
        letters = stage.app.operations.failures
        (letter,) = eventually(lambda: letters.list().tasks, 60)
        (warning,) = letters.retrying([letter.message.id]).preview().warnings
        assert "its body is sent again" in warning
