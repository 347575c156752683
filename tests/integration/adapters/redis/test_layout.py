"""A worker refuses a Redis database whose keys have a layout that it cannot read."""

from __future__ import annotations

import time

import pytest

from celeriac.model.errors import BrokerMisconfigured
from celeriac.model.message import Bury, Message, Release, Settlement


@pytest.mark.parametrize("key", ["nodes", "gone", "count", "letters:last", "laned:last"])
def test_keys_of_an_unsupported_layout_are_refused_only_under_the_same_prefix(open_broker, outside, key):
    outside.set(f"shop:celeriac:1:{key}", 1)
    with pytest.raises(BrokerMisconfigured, match=r"development version.* delete the keys shop:celeriac:1:\*"):
        open_broker(global_keyprefix="shop:").notices()
    open_broker(global_keyprefix="other:").notices()


def test_the_keys_of_celery_and_of_this_version_are_accepted(open_broker, outside):
    outside.lpush("celery", "{}")
    outside.hset("unacked", "tag", "[]")
    broker = open_broker()
    notices = broker.notices()
    broker.publish([Message(name, "t", "q", b"{}", b"[]", lane=name) for name in ("dead", "delayed", "claimed")])
    dead, delayed, _ = broker.take(["q"], 3, 0.0)
    broker.settle([Settlement(dead.receipt, Bury("why")), Settlement(delayed.receipt, Release(60.0))])
    outside.zadd("celeriac:1:leases", {"lost": time.time() - 1})
    broker.sweep()
    assert broker.notices() == notices
