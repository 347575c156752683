"""The expiry of cancellations in a table with more messages than one sweep reads."""

from contextlib import closing

import pytest

from celeriac import Celeriac, group
from celeriac.adapters.sql import cancellations
from support.databases import new_url

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("database", ["postgres", "mariadb"])
def test_an_expired_cancellation_stays_if_the_last_message_runs_in_its_name(request, tmp_path, monkeypatch, database):
    monkeypatch.setattr(cancellations, "_SCAN_ROWS", 2)
    with Celeriac(broker=new_url(request, database, tmp_path)) as app, closing(app._celeriac.make_broker()) as broker:
        for name in ("other", "wanted"):
            group(app.signature("part") for _ in range(3)).apply_async(task_id=name)
        broker.open()
        broker.admin.cancel(["wanted", "unused"], keep_s=1e-6)
        expirer = cancellations.SqlCancellationExpirer()
        for _ in range(4):
            expirer.advance(broker.database, timeout=None)
        assert dict(broker.transfer().cancellations()).keys() == {"wanted"}
