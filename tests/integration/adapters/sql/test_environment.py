"""The variables from which libpq takes an address."""

from __future__ import annotations

import pytest

from celeriac import Celeriac
from celeriac.exceptions import BrokerUnavailable

pytestmark = pytest.mark.slow

pytest.importorskip("psycopg", reason="PostgreSQL needs psycopg")


@pytest.mark.parametrize(
    ("url", "host", "named"),
    [
        ("postgresql:///shop", "127.0.0.1", "postgresql://127.0.0.1:1/shop"),
        ("postgresql:///shop", "/no/socket", "postgresql://:1/shop?host=/no/socket"),
        ("postgresql://127.0.0.1:2/shop", "/no/socket", "postgresql://127.0.0.1:2/shop"),
    ],
)
def test_an_error_names_the_server_that_pghost_and_pgport_select(monkeypatch, url, host, named):
    monkeypatch.setenv("PGHOST", host)
    monkeypatch.setenv("PGPORT", "1")
    with Celeriac("shop", broker=url, set_as_current=False) as app, pytest.raises(BrokerUnavailable) as raised:
        app.send_task("add", retry=False)
    assert f"the database {named} is unavailable" in str(raised.value)
