"""`update_key`."""

from __future__ import annotations

from itertools import count

import pytest

from celeriac import Celeriac
from celeriac._core.model.errors import BackendUnavailable
from celeriac._core.runtime.updates import update_key


@pytest.fixture
def store(request):
    url = f"memory://{request.node.name}"
    with Celeriac("shop", broker=url, backend=url, set_as_current=False) as app:
        yield app._celeriac.state_store.open("this test")


def test_a_change_is_repeated_on_the_value_that_another_process_has_written(store):
    def append(old):
        store.add_if_absent("key", b"theirs", None)
        return (old or b"") + b" ours", None

    assert update_key(store, "key", append) == (b"theirs", b"theirs ours")
    assert update_key(store, "key", lambda _: None) == (b"theirs ours", b"theirs ours")
    assert update_key(store, "key", lambda _: (None, None)) == (b"theirs ours", None)
    assert list(store.get_many(["key"])) == [None]


def test_a_key_that_keeps_changing_counts_as_an_outage(store):
    numbers = count()

    def lose_race(_old):
        store.set("key", b"%d" % next(numbers), None)
        return b"ours", None

    with pytest.raises(BackendUnavailable, match="other processes keep changing the key 'key'"):
        update_key(store, "key", lose_race)
