"""Names of keys and channels on Redis, as Celery's programs have used them."""

from __future__ import annotations

import ast

import pytest

from celeriac._core.wire.bindings import encode_binding
from celeriac.adapters.redis.bus import RedisBus
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.client.url import RedisAddress
from celeriac.adapters.redis.keys import RedisKeys
from support import vectors

URL = "redis://localhost/2"
"""The database in which all was captured."""
TOPICS = ("celery.pidbox", "celeryev/worker.*", "celeryev/worker.online", "celeryev/worker.heartbeat")


@pytest.mark.parametrize("name", ["no-patterns", "no-prefix", "own-prefix"])
def test_broadcasts_are_sent_and_received_on_the_channels_of_celery(name):
    captured = vectors.load(f"redis-fanout-{name}.redis.json")
    options = ast.literal_eval(captured["how"].removeprefix("channel names with "))
    address = RedisAddress.parse(URL, options)
    keys = RedisKeys(address.prefix)
    ours = {RedisBus(address, SharedRedisConnection(address), keys, options).channel_of(topic) for topic in TOPICS}
    told = captured["decoded"]
    assert ours >= {*told["publish_to"], *(channel for heard in told["psubscribe"] for channel in heard)}


def test_a_queue_is_bound_as_by_a_worker_of_celery():
    keys, captured = RedisKeys(), vectors.load("topology-worker.redis.json")["decoded"]["keys"]
    for place in (keys.binding("celery"), keys.binding_permanent("celery")):
        assert captured[place]["members"] == [keys.bound("celery")] == [encode_binding("celery", "celery", keys.sep)]
    assert keys.binding_deadlines in captured


def test_lists_are_those_from_which_celery_takes_in_its_order():
    keys = RedisKeys()
    for _, *lists, _ in vectors.load("redis-brpop-order.redis.json")["decoded"]["brpop"]:
        queues = lists[:3]
        assert lists == [keys.list_of(queue, level) for level in keys.levels for queue in queues]
