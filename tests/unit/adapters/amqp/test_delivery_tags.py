import pytest
from hypothesis import given
from hypothesis import strategies as st

from celeriac.adapters.amqp.consumer.unacked import DeliveryTags


def acknowledged(tags, batches):
    """Simulate a server: yield the unacknowledged tags after each batch of acks from `DeliveryTags`."""
    left = set(tags)
    line = DeliveryTags()
    for batch in batches:
        top, alone = line.done(list(batch))
        if top:
            assert top in left, "a server closes the channel over a tag that is not out"
            left = {tag for tag in left if tag > top}
        for tag in alone:
            assert tag in left
            left.remove(tag)
        yield left


def test_consecutive_tags_from_the_start_become_one_multiple_acknowledgement():
    line = DeliveryTags()
    assert line.done([3, 1, 2]) == (3, [])
    assert line.done([4]) == (4, [])


def test_tags_after_a_gap_are_acknowledged_individually():
    line = DeliveryTags()
    assert line.done([2, 3]) == (0, [2, 3])
    assert line.done([1]) == (1, [])
    assert line._low == 4
    assert line.done([5, 4]) == (5, [])


def test_individually_acknowledged_tags_are_skipped_when_the_gap_closes():
    line = DeliveryTags()
    assert line.done([1, 3]) == (1, [3])
    assert line.done([2]) == (2, [])
    assert line._low == 4


@pytest.mark.slow
@given(st.data(), st.integers(1, 40))
def test_exactly_the_unfinished_tags_stay_unacknowledged(data, count):
    order = data.draw(st.permutations(range(1, count + 1)))
    batches = []
    at = 0
    while at < count:
        size = data.draw(st.integers(1, 10))
        batches.append(order[at : at + size])
        at += size
    done = set()
    for batch, left in zip(batches, acknowledged(range(1, count + 1), batches), strict=True):
        done.update(batch)
        assert left == set(range(1, count + 1)) - done
