"""What a console leaves behind when its server stops."""

import threading
import time

import pytest

from celeriac import Celeriac
from celeriac.console import console_app
from celeriac.console.cluster import Cluster
from support.console import serving
from support.waiting import WAIT_S

pytestmark = pytest.mark.slow


def test_a_sample_of_the_queues_does_not_outlast_the_console(tmp_path, monkeypatch):
    """It would open the connections again. Cancelling an asyncio task abandons its AnyIO 4 thread, despite the shield."""
    has_begun = threading.Event()
    pauses_s = []
    sample_depths = Cluster.sample_depths

    def sample_slowly(cluster, **options):
        has_begun.set()
        time.sleep(1)
        pauses_s.append(sample_depths(cluster, **options))
        return pauses_s[-1]

    monkeypatch.setattr(Cluster, "sample_depths", sample_slowly)
    with Celeriac(broker=f"sqlite:///{tmp_path}/celeriac.db", set_as_current=False) as app:
        with serving(console_app(app)):
            assert has_begun.wait(WAIT_S)
        assert pauses_s
