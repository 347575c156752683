"""A bucket grants no more than its limit allows."""

import pytest

from celeriac._core.limits.buckets import Asker, BucketRecord, Waiter, decide, is_used_up, with_cooldown
from celeriac._core.model.calls.policy import SharedLimit

NOW = 1000.0
ASKER = Asker(node="node", line="", now=NOW, ahead_s=1.0, catch_up_s=0.0)
DAY_S = 86400


def test_the_tokens_of_one_request_follow_each_other_at_the_rate():
    decision = decide([SharedLimit("api", interval_s=0.5)], [BucketRecord()], ASKER, wanted=10, waited_s=[0])
    assert decision.starts == (NOW, NOW + 0.5, NOW + 1)
    assert decision.records[0].next_token_at(0.5) == NOW + 1.5


def test_the_permit_of_an_earlier_waiter_is_not_granted():
    record = BucketRecord(running={"other": 1}, waiters=(Waiter("other", until=NOW + 1),))
    decision = decide([SharedLimit("api", concurrency_max=3)], [record], ASKER, wanted=10, waited_s=[0])
    assert len(decision.starts) == 1


@pytest.mark.parametrize("cooldowns_s", [(10, 60), (60, 10)], ids=str)
def test_the_longer_of_two_cooldowns_applies(cooldowns_s):
    record = BucketRecord()
    for cooldown_s in cooldowns_s:
        record = with_cooldown(record, NOW, cooldown_s)
    assert record.next_token_at(0) == NOW + 60


@pytest.mark.parametrize(
    "record",
    [BucketRecord(running={"node": 1}), BucketRecord(interval_s=DAY_S / 4, cost=3, waiters=(Waiter("other", NOW),))],
    ids=["a long run", "a large cost"],
)
def test_a_record_does_not_expire_while_it_has_an_effect(record):
    assert record.keep_s > DAY_S


@pytest.mark.parametrize(("starts_per_s", "is_blamed"), [(100, False), (900, True)])
def test_a_high_rate_is_used_up_between_two_requests_only_if_it_is_reached(starts_per_s, is_blamed):
    limit = SharedLimit("api", interval_s=0.001)
    record = BucketRecord(last_at=NOW - 0.02, minute=int(NOW // 60), starts=40 * starts_per_s)
    assert is_used_up(limit, record, NOW) == is_blamed
    assert is_used_up(limit, record, NOW - 0.025)
