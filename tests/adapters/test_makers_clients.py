"""The makers' clients work on our stand-ins, and exchange data with our adapters through them."""

from contextlib import closing
from urllib.parse import urlsplit

import pytest

from adapters import test_ironcache, test_ironmq, test_slmq
from celeriac._core.model.message import Message, Record

# These clients have no timeouts, so the time limit of each test bounds their requests.
MESSAGE = Message("a", "t", "q", b"{}", b"[]")
LEASE_S = 60


def iron_options(url):
    at = urlsplit(url)
    return {"protocol": "http", "host": at.hostname, "port": at.port, "project_id": at.username, "token": at.password}


def test_the_client_of_ironmq_reserves_releases_deletes_and_posts_our_message(tmp_path):
    iron_mq = pytest.importorskip("iron_mq")
    given = test_ironmq.SYSTEM.fresh(tmp_path)
    queue = iron_mq.IronMQ(**iron_options(given["broker_url"])).queue("q")
    with closing(test_ironmq.SYSTEM.adapter(given)) as broker:
        broker.open()
        broker.publish([MESSAGE])
        assert len(queue.peek(2)["messages"]) == 1
        (first,) = queue.reserve(2, LEASE_S)["messages"]
        assert not broker.take(["q"], 1, 0.0)
        renewed = queue.touch(first["id"], first["reservation_id"], LEASE_S)
        queue.release(first["id"], renewed["reservation_id"])
        (second,) = queue.reserve(2, LEASE_S)["messages"]
        assert second["reserved_count"] == 2
        queue.delete(second["id"], second["reservation_id"])
        assert queue.size() == 0
        queue.post(second["body"])
        assert [each.message.id for each in broker.take(["q"], 2, 0.0)] == ["a"]


def test_the_client_of_ironcache_reads_deletes_and_writes_our_result(tmp_path):
    iron_cache = pytest.importorskip("iron_cache")
    given = test_ironcache.SYSTEM.fresh(tmp_path)
    url = given["result_backend"]
    cache = iron_cache.IronCache(urlsplit(url).path.strip("/"), **iron_options(url))
    with closing(test_ironcache.SYSTEM.adapter(given)) as store:
        store.open()
        store.write([Record("a", "SUCCESS", b"1")])
        value = cache.get("celery-task-meta-a").value
        cache.delete("celery-task-meta-a")
        assert store.read(["a"]) == [None]
        cache.put("celery-task-meta-a", value, options={"expires_in": 3600})
        assert store.read(["a"])[0].payload == b"1"


def test_the_client_of_slmq_pops_deletes_and_pushes_our_message(tmp_path):
    softlayer_messaging = pytest.importorskip("softlayer_messaging")
    given = test_slmq.SYSTEM.fresh(tmp_path)
    at = urlsplit(given["broker_url"])
    client = softlayer_messaging.get_client(at.path.strip("/"), endpoint=f"http://{at.hostname}:{at.port}")
    client.authenticate(at.username, at.password)
    client.create_queue("q", visibility_interval=LEASE_S)
    assert [each["name"] for each in client.queues()["items"]] == ["q"]
    queue = client.queue("q")
    with closing(test_slmq.SYSTEM.adapter(given)) as broker:
        broker.open()
        broker.publish([MESSAGE])
        (item,) = queue.pop(2)["items"]
        assert not broker.take(["q"], 1, 0.0)
        queue.message(item["id"]).delete()
        assert queue.detail()["message_count"] == 0
        queue.push(item["body"])
        assert [each.message.id for each in broker.take(["q"], 2, 0.0)] == ["a"]
