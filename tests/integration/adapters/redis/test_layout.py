"""A Redis database whose keys have an unreadable layout is refused."""

from __future__ import annotations

import time

import pytest

from celeriac.model.errors import BrokerMisconfigured
from celeriac.model.message import Bury, Message, Release, Settlement
from support.processes import run_python
from support.waiting import MIN_WAIT_S


@pytest.mark.parametrize("key", ["nodes", "gone", "count", "letters:last", "laned:last"])
def test_keys_of_an_unsupported_layout_are_refused_only_under_the_same_prefix(open_broker, outside, key):
    outside.set(f"shop:celeriac:1:{key}", 1)
    with pytest.raises(BrokerMisconfigured, match=r"development version.* delete the keys shop:celeriac:1:\*"):
        open_broker(global_keyprefix="shop:")
    open_broker(global_keyprefix="other:")


def test_the_keys_of_celery_and_of_this_version_are_accepted(open_broker, outside):
    outside.lpush("celery", "{}")
    outside.hset("unacked", "tag", "[]")
    broker = open_broker()
    broker.publish([Message(name, "t", "q", b"{}", b"[]", lane=name) for name in ("dead", "delayed", "claimed")])
    dead, delayed, _ = broker.take(["q"], 3, 0.0)
    broker.settle([Settlement(dead.receipt, Bury("why")), Settlement(delayed.receipt, Release(60.0))])
    outside.zadd("celeriac:1:leases", {"lost": time.time() - 1})
    broker.sweep()
    assert len(open_broker().admin.dead(None, 10)) == 1


@pytest.mark.parametrize(
    "command", ["failures", "retry some-id", "control revoke some-id", "purge -f", "worker --purge"]
)
def test_a_command_refuses_an_unsupported_layout_and_changes_nothing(redis_url, outside, tmp_path, command):
    outside.set("celeriac:1:count", 1)
    outside.lpush("celery", "{}")
    before = {key: outside.dump(key) for key in outside.scan_iter()}
    line = ["-m", "celeriac", "-b", redis_url, *command.split()]
    done = run_python(line, cwd=tmp_path, timeout_s=4 * MIN_WAIT_S)
    assert done.returncode == 78, done.stderr
    assert "has keys of a development version" in done.stderr
    assert "Correct" not in done.stderr
    assert {key: outside.dump(key) for key in outside.scan_iter()} == before
