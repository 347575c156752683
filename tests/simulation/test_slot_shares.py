"""How the keys of `fair_by` share a worker's slots if their tasks differ in length, on a virtual clock."""

from collections import Counter
from contextlib import ExitStack, closing
from random import Random

import pytest
from msgspec.structs import replace

from celeriac._core.engine import events as ev
from celeriac._core.limits.lanes import (
    SUBLANE_HEADER,
    fair_key_of,
    kept_lane,
    lane_weights,
    lane_within,
    limit_lane,
    pause_lane,
    rule_lane,
)
from celeriac._core.model.calls.policy import KeyArgument, SharedLimit, TaskLimits, TaskPolicy
from support.simulated_lanes import FAIR, IDLE_POOL, ORDERED, Cluster, Node

pytestmark = pytest.mark.slow

HOST = (KeyArgument("host"),)
UNLIMITED = TaskPolicy("t", lane=FAIR)
RUNS_S = {"slow": 1.0, "quick": 0.05, "medium": 0.4, "hanging": 1000.0, "plain": 0.05}


def limited(per_s=0, by=HOST, concurrency_max=0):
    limit = SharedLimit("host", 1 / per_s if per_s else 0.0, concurrency_max, by=by)
    return TaskPolicy("t", lane=FAIR, limits=TaskLimits(shared=(limit,)))


def by_name(_task, key):
    """Return the run time for a key such as ``slow`` or ``slow-2``."""
    return RUNS_S[key.partition("-")[0]]


@pytest.fixture
def make():
    """Return a function that makes a cluster without nodes, in which these keys have so many calls."""
    with ExitStack() as stack:

        def make(calls, task=UNLIMITED, run_s=by_name, others=(), **options):
            stack.close()
            cluster = stack.enter_context(closing(Cluster([task, *others], 0, run_s, **options)))
            for key, count in calls.items():
                send(cluster, key, count)
            return cluster

        yield make


def send(cluster, key, count, host=None, **options):
    cluster.send([key] * count, kwargs={"host": host or key}, **options)


def add_node(cluster, slots=4, **options):
    node = Node(cluster, slots=slots, answer_s=0.002, **options)
    cluster.nodes.append(node)
    return node


def slots_used(cluster, for_s):
    """Run the cluster, and return how many slots each key has had on average meanwhile."""
    cluster.run(for_s)
    return Counter({key: seconds / for_s for key, seconds in cluster.slot_seconds(for_s).items()})


def started_keys(cluster):
    return [key for _, what, _, key, _ in cluster.log if what == "+"]


def settled_pair(make, task=UNLIMITED, **options):
    """Return a cluster whose node has come to skip the slow one of two keys."""
    cluster = make({"slow": 60, "quick": 400}, task)
    node = add_node(cluster, **options)
    cluster.run(3)
    run_until_skipped(cluster, node)
    return cluster, node


def run_until_skipped(cluster, node):
    for _ in range(200):
        if node.state.shares.skipped:
            return
        cluster.run(0.01)
    pytest.fail("no lane is skipped")


# ---------------------------------------------------------------- a slow key keeps to its share


@pytest.mark.parametrize(("nodes", "slots"), [(1, 4), (3, 2)])
def test_a_slow_and_a_quick_key_each_get_half_of_the_slots(make, nodes, slots):
    cluster = make({"slow": 60, "quick": 600})
    for _ in range(nodes):
        add_node(cluster, slots)
    cluster.run(3)

    half = nodes * slots / 2
    assert slots_used(cluster, 5) == pytest.approx({"slow": half, "quick": half}, rel=0.1)


def test_a_pool_of_a_hundred_slots_is_shared(make):
    cluster = make({"slow": 500, "medium": 1000})
    add_node(cluster, 100)
    cluster.run(2)
    assert slots_used(cluster, 3) == pytest.approx({"slow": 50, "medium": 50}, rel=0.15)


def test_a_share_follows_the_weight(make):
    cluster = make({"slow": 80, "quick": 400})
    add_node(cluster, 8).weigh({"slow": 3})
    cluster.run(3)
    assert slots_used(cluster, 4) == pytest.approx({"slow": 6, "quick": 2}, rel=0.1)


@pytest.mark.parametrize(("slow_keys", "slots"), [(2, 4), (6, 8)])
def test_several_slow_keys_leave_the_remainder_to_a_quick_one(make, slow_keys, slots):
    cluster = make({**{f"slow-{number}": 20 for number in range(slow_keys)}, "quick": 400})
    add_node(cluster, slots)
    cluster.run(3)
    assert slots_used(cluster, 4)["quick"] == pytest.approx(2, rel=0.1)


def test_a_key_that_has_never_ended_a_job_leaves_slots(make):
    cluster = make({"hanging": 20, "medium": 30})
    add_node(cluster)
    cluster.run(13)
    assert len(cluster.starts("medium")) == 30


@pytest.mark.parametrize("other", ["quick", "medium"])
def test_a_slow_key_gets_its_share_behind_a_fixed_prefetch(make, other):
    cluster = make({"slow": 80, other: 600})
    add_node(cluster, prefetch_multiplier=4)
    cluster.run(5)
    assert slots_used(cluster, 8) == pytest.approx({"slow": 2, other: 2}, rel=0.25)


def test_a_key_that_sends_now_and_then_does_not_fall_behind(make):
    chance = Random(1)
    cluster = make({"slow": 100}, run_s=lambda task, key: by_name(task, key) * chance.uniform(0.5, 1.5))
    add_node(cluster)
    for _ in range(100):
        send(cluster, "quick", 1)
        cluster.run(0.1)

    assert len(cluster.starts("quick")) >= 90
    assert sum(cluster.slot_seconds(10).values()) > 39


def test_the_shares_follow_a_resized_pool(make):
    cluster, node = settled_pair(make)
    send(cluster, "quick", 400)
    node.slots = 8
    node.events.append(ev.ResizeRequested(1, slots=8))
    cluster.run(1)
    assert slots_used(cluster, 3) == pytest.approx({"slow": 4, "quick": 4}, rel=0.1)


def test_the_uploads_of_a_slow_key_take_turns(make):
    cluster = make({"quick": 500})
    for upload in (1, 2):
        send(cluster, "slow", 20, headers={SUBLANE_HEADER: upload})
    add_node(cluster)
    cluster.run(8)

    uploads = Counter(number < 520 for _, number in cluster.starts("slow"))
    assert uploads[True] == pytest.approx(uploads[False], abs=2)


# ---------------------------------------------------------------- nobody else loses


@pytest.mark.parametrize(("weights", "slots"), [({"a": 10, "b": 5, "c": 1}, 4), ({"a": 3, "b": 2, "c": 1}, 3)])
def test_equal_tasks_keep_their_weights_and_none_goes_back(make, weights, slots):
    cluster = make(dict.fromkeys(weights, 120), run_s=0.5)
    add_node(cluster, slots).weigh(weights)
    cluster.run(96 / slots * 0.5 - 0.1)

    assert Counter(started_keys(cluster)) == {
        key: 96 * weight // sum(weights.values()) for key, weight in weights.items()
    }
    assert cluster.deliveries == 96


def test_tasks_of_random_length_nearly_keep_their_weights(make):
    chance = Random(1)
    cluster = make({"a": 700, "b": 400, "c": 200}, run_s=lambda *_: chance.expovariate(2))
    add_node(cluster).weigh({"a": 10, "b": 5})
    cluster.run(100)

    keys = started_keys(cluster)
    shares = {key: count / len(keys) for key, count in Counter(keys).items()}
    assert shares == pytest.approx({"a": 10 / 16, "b": 5 / 16, "c": 1 / 16}, abs=0.05)
    assert cluster.deliveries < 1.2 * len(keys)


def test_tasks_that_are_short_enough_to_be_prefetched_are_never_skipped(make):
    cluster = make({"a": 100, "b": 100}, run_s=lambda _, key: 0.04 if key == "a" else 0.004)
    add_node(cluster)
    cluster.run(0.5)
    before = cluster.lane_changes
    cluster.run(2)
    assert (len(cluster.starts()), cluster.lane_changes) == (200, before)


def test_a_lone_key_gets_every_slot_and_is_never_skipped(make):
    cluster = make({"slow": 40})
    add_node(cluster)
    assert slots_used(cluster, 5) == pytest.approx({"slow": 4})
    assert cluster.lane_changes == 0


@pytest.mark.parametrize("plain_count", [0, 400])
def test_a_slow_key_is_no_longer_held_back_once_the_other_has_ended(make, plain_count):
    cluster = make({"slow": 60, "quick": 80})
    cluster.send(["plain"] * plain_count, "free")
    add_node(cluster)
    while len(cluster.starts("quick")) < 80:
        cluster.run(0.1)
    cluster.run(1)
    assert slots_used(cluster, 3)["slow"] > (3.6 if plain_count else 3.99)


def test_no_less_urgent_call_passes_a_slow_key(make):
    cluster, _ = settled_pair(make)
    send(cluster, "slow", 12, priority=9)
    cluster.run(0.2)  # for what the node had prefetched
    before = len(started_keys(cluster))
    cluster.run(5)

    later = [number for _, what, _, _, number in cluster.log if what == "+"][before:]
    last_urgent = later.index(471)
    assert min(later[:last_urgent]) >= 460


def test_no_key_is_skipped_under_a_fixed_order_of_queues(make):
    cluster = make({"slow": 40, "quick": 100})
    add_node(cluster, has_queue_order=True)
    cluster.run(5)
    assert cluster.lane_changes == 0


def test_no_message_goes_back_on_a_broker_without_lanes(make):
    cluster = make({}, has_lanes=False)
    cluster.send(["slow", "quick"] * 20, lane=rule_lane(FAIR, ("slow",), {}))
    cluster.send(["quick"] * 20, lane=rule_lane(FAIR, ("quick",), {}))
    add_node(cluster, prefetch_multiplier=1)
    cluster.run(10)
    assert (len(cluster.starts()), cluster.deliveries, cluster.lane_changes) == (60, 60, 0)


def test_a_slow_key_does_not_hide_its_tasks_for_another_pool(make):
    coroutine = TaskPolicy("coroutine", pool="asyncio", lane=FAIR)
    cluster = make({"slow": 30, "quick": 100}, others=[coroutine], idle_pools=(IDLE_POOL,))
    cluster.send(["quick"] * 100, "coroutine")
    node = add_node(cluster)
    cluster.run(2)

    assert len(node.state.pools_in_use) == 2
    before = cluster.lane_changes
    cluster.run(1)
    assert (node.state.shares.skipped, cluster.lane_changes) == ({}, before)


@pytest.mark.parametrize("keys", [500, pytest.param(10_000, marks=pytest.mark.proof)])
def test_no_lane_is_skipped_among_many_keys(make, keys):
    cluster = make({})
    cluster.send([f"{'quick' if number % 5 else 'slow'}-{number}" for number in range(keys)] * 2)
    add_node(cluster, 8)
    cluster.run(keys * 2 * 0.24 / 8 + 2)
    assert (len(cluster.starts()), cluster.lane_changes) == (2 * keys, 0)


# ---------------------------------------------------------------- what happens during a skip


@pytest.mark.parametrize("paused", ["slow", "quick"])
def test_a_key_can_be_paused_and_resumed_during_a_skip(make, paused):
    cluster, _ = settled_pair(make)
    lanes = [rule_lane(FAIR, (paused,), {})]
    cluster.broker.lanes.pause_lanes("q", lanes, paused)
    cluster.run(1.2)
    assert slots_used(cluster, 1)[paused] == pytest.approx(0, abs=1e-6)
    assert sum(cluster.slot_seconds(1).values()) == pytest.approx(4, rel=0.02)

    cluster.broker.lanes.resume_lanes("q", lanes)
    cluster.run(2)
    assert slots_used(cluster, 1) == pytest.approx({"slow": 2, "quick": 2}, rel=0.1)


def test_a_task_can_be_paused_and_resumed_during_a_skip(make):
    cluster, node = settled_pair(make)
    node.events.append(ev.PausesChanged(frozenset({"t"})))
    cluster.run(1.2)
    assert sum(slots_used(cluster, 1).values()) == pytest.approx(0, abs=1e-6)

    node.events.append(ev.PausesChanged(frozenset()))
    cluster.run(2)
    assert slots_used(cluster, 2) == pytest.approx({"slow": 2, "quick": 2}, rel=0.15)
    cluster.run(20)
    assert sorted(number for _, number in cluster.starts()) == list(range(460))


def test_the_shares_return_after_the_broker_has_not_answered(make):
    cluster, node = settled_pair(make)
    node.queues = ["other"]
    cluster.run(3)
    assert not node.state.shares.skipped

    node.queues = ["q"]
    cluster.run(2)
    assert slots_used(cluster, 2) == pytest.approx({"slow": 2, "quick": 2}, rel=0.1)


@pytest.mark.parametrize("task", [UNLIMITED, limited(50)], ids=["unlimited", "limited"])
@pytest.mark.parametrize("ending", ["shutdown", "kill"])
def test_another_worker_runs_the_rest_after_one_has_ended_during_a_skip(make, task, ending):
    cluster = make({"slow": 24, "quick": 200}, task)
    node = add_node(cluster)
    cluster.run(1)
    run_until_skipped(cluster, node)
    if ending == "kill":
        node.kill()
    else:
        node.events.append(ev.StopRequested(None))
        cluster.run(1.1)
        assert node.state.idle()

    add_node(cluster)
    cluster.run(20)
    assert sorted(number for _, what, _, _, number in cluster.log if what == "-") == list(range(224))


# ---------------------------------------------------------------- limits


@pytest.mark.parametrize(
    "task",
    [limited(50), limited(50, by=()), limited(concurrency_max=20), TaskPolicy("t", lane=FAIR, limits=TaskLimits(0.02))],
    ids=["rate by host", "shared rate", "concurrency", "rate of a worker"],
)
def test_the_shares_hold_under_a_limit_that_is_not_used_up(make, task):
    cluster = make({"slow": 50}, task)
    add_node(cluster)
    cluster.run(2)  # the slow key's calls move to the lane of its limit, because all slots are busy
    send(cluster, "medium", 100)
    cluster.run(7)

    used = slots_used(cluster, 6)
    assert 1 <= used["slow"] <= 2.2
    assert sum(used.values()) > 3.8


def test_a_slot_waits_for_the_next_token_of_a_quick_key(make):
    cluster = make({"slow": 40, "quick": 400}, limited(100))
    add_node(cluster)
    cluster.run(3)
    assert slots_used(cluster, 4)["quick"] >= 1.7


def test_a_slow_key_gets_the_slots_that_a_rate_keeps_from_another(make):
    cluster = make({"quick": 100}, limited(5), others=[TaskPolicy("export", lane=FAIR)])
    cluster.send(["slow"] * 100, "export")
    add_node(cluster, 8)
    cluster.run(2)
    assert sum(slots_used(cluster, 5).values()) > 7.4


def test_calls_that_wait_for_a_limit_use_none_of_their_keys_share(make):
    cluster = make({"slow": 30}, limited(0.6), others=[TaskPolicy("export", lane=FAIR)])
    cluster.send(["slow"] * 30 + ["quick"] * 500, "export")
    add_node(cluster)
    cluster.run(3)
    assert slots_used(cluster, 7)["slow"] == pytest.approx(2, rel=0.2)


def test_an_urgent_slow_key_gets_every_slot_while_both_keys_wait_for_a_lock(make):
    def run_s(task, key):
        return by_name(task, key if task == "export" else "hanging")

    others = [TaskPolicy("export", lane=FAIR), replace(limited(concurrency_max=1), name="other")]
    cluster = make({"medium": 1}, limited(concurrency_max=1), run_s, others=others)
    add_node(cluster, 1)  # which keeps the lock
    cluster.run(0.1)
    add_node(cluster)
    for key in ("slow", "quick"):
        cluster.send([key], "export")
    cluster.run(1.1)

    send(cluster, "slow", 1, host="medium")
    cluster.send(["quick"], "other", kwargs={"host": "medium"})
    cluster.run(0.1)
    cluster.send(["slow"] * 30, "export", priority=9)
    cluster.send(["plain"] * 30, "free")
    cluster.run(0.5)
    assert slots_used(cluster, 3)["slow"] > 3.7


@pytest.mark.parametrize("seed", range(44, 52))
def test_every_call_runs_once_with_random_limits_priorities_and_run_times(make, seed):
    chance = Random(seed)
    means_s = {key: chance.choice([0.02, 0.1, 0.4, 1.5]) for key in "abcd"[: chance.randint(2, 4)]}
    rate = limited(chance.choice([2, 10, 40]), by=chance.choice([HOST, ()]))
    task = chance.choice([rate, limited(concurrency_max=chance.choice([1, 3]))])
    cluster = make({}, task, lambda _, key: chance.expovariate(1 / means_s[key]))
    multiplier = chance.choice([None, None, 4])
    for _ in range(chance.randint(1, 2)):
        add_node(cluster, chance.choice([2, 4, 8]), prefetch_multiplier=multiplier)

    sent = 0
    for _ in range(12):
        count = chance.choice([1, 3, 12])
        keys = [chance.choice(list(means_s))] * count
        name = chance.choice(["t", "t", "t", "fair", "free"])
        cluster.send(keys, name, kwargs={"host": chance.choice("xy")}, priority=chance.choice([None, None, None, 9]))
        cluster.run(chance.random() * 0.6)
        sent += count

    cluster.run(100)
    assert sorted(number for _, what, _, _, number in cluster.log if what == "-") == list(range(sent))


def test_a_rate_that_binds_is_used_up_and_keeps_the_weights(make):
    cluster = make({"slow": 100, "quick": 100}, limited(5, by=()))
    add_node(cluster, 8).weigh({"slow": 3})
    cluster.run(19.9)
    assert len(cluster.starts()) >= 98
    assert len(cluster.starts("slow")) == pytest.approx(75, abs=2)


def test_a_key_with_many_hosts_needs_few_further_deliveries(make):
    cluster = make({}, limited(0.5), others=[TaskPolicy("export", lane=FAIR)])
    for host in range(40):
        send(cluster, "slow", 4, host=str(host))
    add_node(cluster, 40)
    cluster.run(0.1)  # each host gets a lane
    cluster.nodes[0].kill()

    cluster.send(["quick"] * 600, "export")
    add_node(cluster)
    cluster.run(6)
    before = cluster.deliveries - len(started_keys(cluster))
    assert slots_used(cluster, 5)["quick"] >= 1.7
    assert cluster.deliveries - len(started_keys(cluster)) - before < 60


def test_a_lane_is_skipped_for_as_long_as_its_limit_or_its_share_has_a_reason(make):
    cluster = make({"slow": 30, "quick": 300}, limited(30, by=()))
    node = add_node(cluster)

    had_both = False
    while len(cluster.starts()) < 330:
        cluster.run(0.05)
        by_limit, by_share = node.state.limits.skipped.keys(), node.state.shares.skipped.keys()
        assert node.skipped == by_limit | by_share
        assert cluster.clock.monotonic() - cluster.log[0][0] < 20
        had_both |= bool(by_limit & by_share)
    assert had_both


def test_three_slow_tenants_of_fifty_get_one_slot_each_on_three_workers(make):
    cluster = make(
        {f"slow-{number}": 60 for number in range(3)}, limited(10), run_s=lambda _, key: 4 if "slow" in key else 0.2
    )
    for _ in range(3):
        add_node(cluster, 6)
    cluster.run(2)
    for number in range(47):
        send(cluster, f"quick-{number}", 14)
    cluster.run(8)

    used = slots_used(cluster, 4)
    assert all(used[f"slow-{number}"] <= 3.01 for number in range(3))
    assert sum(used.values()) > 17


def test_all_lanes_of_a_key_have_one_share_and_other_lanes_have_none():
    fair = rule_lane(FAIR, ("acme",), {})
    limits = [limit_lane("t", ""), limit_lane("t", "host")]
    own = [fair, kept_lane("t", fair), *(lane_within(limit, fair) for limit in limits)]
    others = [
        "",
        *limits,
        pause_lane("t"),
        kept_lane("t"),
        kept_lane("sixteen.letters_"),
        rule_lane(ORDERED, ("acme",), {}),
    ]

    (key,) = set(map(fair_key_of, own))
    assert lane_weights({fair: 3}).of(key) == 3
    assert set(map(fair_key_of, others)) == {""}
