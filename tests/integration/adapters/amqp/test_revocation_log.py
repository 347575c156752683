"""Without a state store, revocations are kept in a queue that each worker reads."""

from __future__ import annotations

import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from urllib.parse import urlsplit

import pytest

from celeriac import Celeriac
from celeriac._core.control.revocation import warn_of_unstored_revocation
from celeriac._core.model.message import Ack, Message, Settlement
from celeriac.adapters.amqp import revocation_queue, revocations
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.consumer.keep_alive import QueueKeepAlive
from celeriac.adapters.amqp.consumer.unacked import QueueFeed
from celeriac.adapters.amqp.revocation_queue import REVOCATIONS
from celeriac.exceptions import BrokerUnavailable
from celeriac_conformance.proxy import FaultyProxy
from support.servers.rabbit import Vhost
from support.waiting import SCALE, eventually

pytestmark = [pytest.mark.slow, pytest.mark.never_rerun]

CELERY_RIGHTS = r"^(celery|q|amq\.default|celeryev.*|.*\.pidbox)$"


def arrives_cancelled(broker: AmqpBroker, task_id: str, headers: bytes = b"{}") -> bool:
    broker.publish([Message(task_id, "t", "q", headers, b"[]")])
    (delivery,) = eventually(lambda: broker.take(["q"], 1, 0.5))
    broker.settle([Settlement(delivery.receipt, Ack())])
    broker.sync_acks()
    return delivery.cancelled


def count_stored(broker: AmqpBroker) -> int:
    return broker.admin.count_ready(REVOCATIONS)


def test_nothing_is_declared_before_the_first_revocation(rabbit_vhost: Vhost, open_broker):
    assert not arrives_cancelled(open_broker(rabbit_vhost.url()), "a")
    assert REVOCATIONS not in rabbit_vhost.names()


def test_a_revocation_reaches_the_work_in_its_name_but_not_a_much_later_call(rabbit_url, open_broker):
    open_broker(rabbit_url).revocation_log().add(["a", "workflow"])
    worker = open_broker(rabbit_url)

    assert arrives_cancelled(worker, "a")
    assert arrives_cancelled(worker, "step", b'{"cancel_scope": "- workflow"}')
    assert not arrives_cancelled(worker, "later", b'{"cancel_scope": "99999999999999 workflow"}')
    assert not arrives_cancelled(worker, "b")


def test_a_revocation_holds_after_the_app_has_got_a_state_store(rabbit_url, redis_url, open_broker):
    open_broker(rabbit_url).revocation_log().add(["before"])
    with closing(Celeriac(broker=rabbit_url, backend=redis_url, set_as_current=False)) as app:
        app.control.revoke("after")
        with closing(app._celeriac.make_broker()) as worker:
            worker.open()
            assert [arrives_cancelled(worker, name) for name in ("before", "after", "other")] == [True, True, False]


@pytest.mark.parametrize("is_named", [False, True])
def test_the_log_has_a_copy_only_if_workers_go_on_without_the_state_store(rabbit_url, open_broker, tmp_path, is_named):
    store_url = f"sqlite:///{tmp_path}/results.db"
    with closing(Celeriac(broker=rabbit_url, backend=store_url, set_as_current=False)) as app:
        app.conf.state_backend = store_url if is_named else None
        app.control.revoke("a")

    assert open_broker(rabbit_url).revocation_log().ids() == ([] if is_named else ["a"])


def test_a_revocation_holds_while_the_result_store_is_down(rabbit_url, redis_url):
    server = urlsplit(redis_url)
    with FaultyProxy((server.hostname, server.port)) as proxy:
        backend = redis_url.replace(f":{server.port}", f":{proxy.port}")
        with Celeriac(broker=rabbit_url, backend=backend, set_as_current=False) as app:
            app.control.revoke("a")
            with closing(app._celeriac.make_broker()) as worker:
                worker.open()
                assert not arrives_cancelled(worker, "before")
                worker.optional_state().tolerate_outages()

                proxy.refuse()
                proxy.reset()
                assert [arrives_cancelled(worker, name) for name in ("a", "b")] == [True, False]
                assert worker.optional_state().is_down


def test_a_copy_expires_with_its_original_although_the_worker_has_not_read_it(
    rabbit_url, open_broker, tmp_path, monkeypatch
):
    monkeypatch.setattr(revocations, "REVOKED_ID_S", 0.01)
    with (
        Celeriac(broker=rabbit_url, backend=f"sqlite:///{tmp_path}/results.db", set_as_current=False) as app,
        closing(app._celeriac.make_broker()) as worker,
    ):
        worker.open()
        assert not arrives_cancelled(worker, "before")
        app.control.revoke(["ended", "delayed"])
        assert arrives_cancelled(worker, "ended")

    eventually(lambda: open_broker(rabbit_url).revocation_log().ids() == ["delayed"])


def test_the_log_is_read_again_after_a_lost_connection_and_after_a_new_subscription(rabbit_url, open_broker):
    sender, worker = open_broker(rabbit_url), open_broker(rabbit_url)
    assert not arrives_cancelled(worker, "first")

    worker.consume_connection.leave(worker.consume_connection.endpoint, "lost in a test")
    sender.revocation_log().add(["a"])
    assert arrives_cancelled(worker, "a")

    sender.revocation_log().add(["b"])
    with closing(worker.bus.subscribe(["celery.pidbox"])):
        assert arrives_cancelled(worker, "b")


def test_a_consumer_that_cannot_read_the_log_gets_no_task_until_it_can(rabbit_url, open_broker, monkeypatch):
    sender, worker = open_broker(rabbit_url), open_broker(rabbit_url)
    sender.revocation_log().add(["a"])
    sender.publish([Message("a", "t", "q", b"{}", b"[]")])

    with revocation_queue.holding_all(sender.consume_connection), monkeypatch.context() as patch:
        patch.setattr(revocation_queue, "_TURN_S", 0.2)
        with pytest.raises(BrokerUnavailable, match="no task starts until the revocations have been read"):
            worker.take(["q"], 1, 20 * SCALE)

    (delivery,) = eventually(lambda: worker.take(["q"], 1, 0.5))
    assert delivery.cancelled


def test_workers_that_start_together_each_read_all_revocations_and_compact_them(rabbit_url, open_broker):
    sender = open_broker(rabbit_url)
    ids = [f"task-{number}" for number in range(60)]
    for task_id in ids:
        sender.revocation_log().add([task_id])

    workers = [open_broker(rabbit_url) for _ in range(6)]
    with ThreadPoolExecutor(len(workers)) as pool:
        assert list(pool.map(lambda worker: worker.revocation_log().ids(), workers)) == [ids] * len(workers)
    eventually(lambda: 0 < count_stored(sender) < len(workers))


def test_reading_deletes_no_revocation_under_a_limit_on_deliveries(rabbit_vhost: Vhost, open_broker):
    policy = {"pattern": ".*", "apply-to": "queues", "definition": {"delivery-limit": 5}}
    path = f"policies/{rabbit_vhost.quoted}/limit"
    rabbit_vhost.server.http("PUT", path, policy)
    try:
        sender = open_broker(rabbit_vhost.url())
        sender.revocation_log().add(["a"])
        for _ in range(12):
            sender.revocation_log().read(sender.consume_connection)
        assert open_broker(rabbit_vhost.url()).revocation_log().ids() == ["a"]
    finally:
        rabbit_vhost.server.http("DELETE", path)


def test_an_id_is_free_again_some_time_after_its_message_was_discarded(rabbit_url, open_broker):
    sender = open_broker(rabbit_url)
    sender.revocation_log().add(["ended", "delayed"], keep_s=0.01)
    time.sleep(0.02)

    assert arrives_cancelled(open_broker(rabbit_url), "ended")
    eventually(lambda: open_broker(rabbit_url).revocation_log().ids() == ["delayed"])

    sender.revocation_log().add(["ended"])
    assert open_broker(rabbit_url).revocation_log().ids() == ["delayed", "ended"]


def test_a_running_worker_compacts_the_log_and_warns_of_what_it_drops(
    rabbit_vhost: Vhost, open_broker, monkeypatch, caplog
):
    monkeypatch.setattr(revocations, "REVOKED_MAX", 2)
    monkeypatch.setattr(revocations, "_UNCOMPACTED_MAX", 2)
    worker = open_broker(rabbit_vhost.url())
    for task_id in "abc":
        worker.revocation_log().add([task_id])
    rabbit_vhost.put(REVOCATIONS, b"from another program")

    keeper = QueueKeepAlive(worker.address, worker.publish_topology, worker.revocation_log().read)
    for _ in range(2):  # the first round only waits
        keeper.run_round([QueueFeed("q", deque())], lambda: False)

    assert "Dropped the 1 oldest revocations" in caplog.text
    assert open_broker(rabbit_vhost.url()).revocation_log().ids() == ["b", "c"]


def test_a_sender_compacts_a_log_that_no_worker_reads(rabbit_url, open_broker, monkeypatch):
    monkeypatch.setattr(revocations, "_UNREAD_MAX", 3)
    monkeypatch.setattr(revocations, "_UNCOMPACTED_MAX", 3)
    sender = open_broker(rabbit_url)
    for task_id in "abcd":
        sender.revocation_log().add([task_id])

    eventually(lambda: count_stored(sender) == 1)
    assert open_broker(rabbit_url).revocation_log().ids() == [*"abcd"]


def test_the_log_outlasts_the_server_and_is_read_during_an_alarm(vhost: Vhost, open_broker, monkeypatch):
    monkeypatch.setattr(revocations, "_UNCOMPACTED_MAX", 0)
    with closing(open_broker(vhost.url())) as sender:
        sender.publish([Message("a", "t", "q", b"{}", b"[]")])
        sender.revocation_log().add(["a"])
    vhost.server.restart()

    worker = open_broker(vhost.url())
    with vhost.server.short_of_memory():
        (delivery,) = eventually(lambda: worker.take(["q"], 1, 0.5))
        assert delivery.cancelled
        assert open_broker(vhost.url()).revocation_log().ids() == ["a"]


def test_a_user_with_the_permissions_of_celery_is_warned_and_goes_on(
    rabbit_vhost: Vhost, open_broker, last_cleanup, caplog
):
    server, user = rabbit_vhost.server, f"narrow-{rabbit_vhost.name}"
    server.make_user(user)
    last_cleanup.callback(server.drop_user, user)
    server.allow(user, rabbit_vhost.name, CELERY_RIGHTS, CELERY_RIGHTS, CELERY_RIGHTS)

    warn_of_unstored_revocation.cache_clear()
    with Celeriac(broker=rabbit_vhost.url(user=user), backend="disabled", set_as_current=False) as app:
        app.control.revoke("a")
        app.control.revoke("b")
        assert not app.operations.tasks.is_revocation_stored(["a"])
    assert caplog.text.count("a revocation reaches only running workers") == 1
    assert f"on the queue {REVOCATIONS}" in caplog.text

    open_broker(rabbit_vhost.url()).revocation_log().add(["c"])
    assert not arrives_cancelled(open_broker(rabbit_vhost.url(user=user)), "c")
    assert "cannot be read, so it runs those tasks" in caplog.text
