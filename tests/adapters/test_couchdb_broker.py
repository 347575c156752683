from contextlib import closing

import pytest

from adapters import harness
from celeriac._core.model.message import Depth
from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.simple.queues import QueueItem


def settings(place):
    return {"broker_url": f"couchdb://test:secret@127.0.0.1:{place.port}/{place.name}"}


SYSTEM = harness.System(
    "CouchDB", "broker", settings, server="couchdb", driver="httpx", no_celery="Celery 5 has no CouchDB transport"
)
globals().update(harness.tests_of(SYSTEM))


def test_wrong_credentials_are_a_configuration_error_that_hides_the_password(tmp_path):
    url = SYSTEM.fresh(tmp_path)["broker_url"].replace(":secret@", ":hunter2@")
    with pytest.raises(StoreMisconfigured, match="password is incorrect") as caught:
        SYSTEM.adapter({"broker_url": url}).open()
    assert "hunter2" not in str(caught.value)


def test_a_queue_longer_than_one_page_of_the_index_is_counted_listed_and_purged(tmp_path):
    with closing(SYSTEM.adapter(SYSTEM.fresh(tmp_path))) as broker:
        broker.open()
        sent = [b"%d" % number for number in range(1100)]
        broker._send("q", [*map(QueueItem, sent), QueueItem(b"later", 3600.0)])
        assert [each.data for each in broker._receive("q", 2, 3600.0, 0.0)] == sent[:2]
        assert broker.admin.depth() == [Depth("q", 1098, 1, 2)]
        assert broker._peek("q", 5000) == sent[2:]
        assert broker.admin.purge("q") == 1099
