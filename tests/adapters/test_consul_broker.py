from contextlib import closing
from dataclasses import replace
from urllib.request import Request, urlopen

import pytest

from adapters import harness
from celeriac._core.model.message import Depth
from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.simple.queues import QueueItem


def settings(place):
    return {"broker_url": f"consul://127.0.0.1:{place.port}", "broker_transport_options": {"key_prefix": place.name}}


def delete_celerys_keys(place):
    urlopen(Request(f"http://127.0.0.1:{place.port}/v1/kv/kombu/?recurse", method="DELETE")).close()


SYSTEM = harness.System("Consul", "broker", settings, server="consul", driver="httpx")
globals().update(harness.tests_of(SYSTEM))

# Celery's prefix is fixed, so these tests share it.
AS_CELERY = replace(
    SYSTEM, settings=lambda place: {"broker_url": settings(place)["broker_url"]}, prepare=delete_celerys_keys
)
TestEndToEnd = harness.tests_of(AS_CELERY)["TestEndToEnd"]


def test_a_wrong_token_is_a_configuration_error_that_hides_it(tmp_path):
    url = SYSTEM.fresh(tmp_path)["broker_url"].replace("//", "//:hunter2@")
    with pytest.raises(StoreMisconfigured, match="ACL not found") as caught:
        SYSTEM.adapter({"broker_url": url}).open()
    assert "hunter2" not in str(caught.value)


@pytest.mark.never_rerun
def test_a_message_too_large_for_a_transaction_is_claimed_once_and_moved(tmp_path):
    with closing(SYSTEM.adapter(SYSTEM.fresh(tmp_path))) as broker:
        broker.open()
        large = QueueItem(b"x" * 512 * 1024)
        broker._send("q", [large])
        listed = broker._ready("q", 1)
        (first,) = broker._claim("q", listed, 0.0)
        expired = broker._ready("q", 1)
        assert not broker._renew("q", [first.handle], 3600.0)
        assert not broker._claim("q", [*listed, *expired], 3600.0)
        assert broker._count("q") == Depth("q", 0, 0, 1)
        assert [broker._move("q", first.handle, "other", large) for _ in range(2)] == [True, False]
        assert broker.admin.depth() == [Depth("other", 1, 0, 0)]
        assert broker._peek("other", 2) == [large.data]
