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


@pytest.mark.parametrize("rate", [2, 20, 1000])
@pytest.mark.parametrize(("used_share", "is_blamed"), [(0.1, False), (0.4, False), (0.9, True), (1.0, True)])
@pytest.mark.parametrize("catch_up_s", [0.0, 0.05])
def test_a_rate_is_used_up_just_after_a_start_only_if_it_is_reached(rate, used_share, is_blamed, catch_up_s):
    limit = SharedLimit("api", interval_s=1 / rate)
    record = BucketRecord()
    for number in range(12):
        now = NOW + number / rate / used_share
        asker = Asker(node="node", line="", now=now, ahead_s=0.02, catch_up_s=catch_up_s)
        (record,) = decide([limit], [record], asker, wanted=1, waited_s=[0]).records

    assert is_used_up(limit, record, now) == is_blamed
    assert is_used_up(limit, with_cooldown(record, now, 5), now + 1)
