"""The URLs of asyncio drivers, which an application shares with its own engine."""

import pytest

from celeriac.exceptions import BrokerMisconfigured
from support.databases import new_url, working
from support.servers.sql import sql
from support.waiting import WAIT_S


@pytest.mark.parametrize(
    ("kind", "driver", "query"),
    [
        ("postgres", "asyncpg", "ssl=prefer&prepared_statement_cache_size=0&timeout=30"),
        ("postgres", "psycopg_async", "sslmode=disable"),
        ("mariadb", "aiomysql", "charset=utf8mb4&echo=1"),
        ("mariadb", "asyncmy", "async_fallback=true"),
        ("sqlite", "aiosqlite", "timeout=30"),
    ],
)
def test_the_url_serves_as_broker_result_backend_and_state_store(request, tmp_path, make_app, kind, driver, query):
    plain = new_url(request, kind, tmp_path)
    sql(plain, "CREATE TABLE orders (id integer)")
    url = f"{plain.replace(':', f'+{driver}:', 1)}?{query}"
    app = make_app(url, f"db+{url}", state_backend=url)
    assert app.state_store.open("a test").incr("n", 1, None) == 1
    with working(tmp_path, url):
        assert app.send_task("add", (1, 2)).get(WAIT_S) == 3


@pytest.mark.parametrize("mode", ["require", "verify-ca", "verify_full", "true"])
def test_asyncpgs_demand_for_tls_is_kept(postgres_server, opened, mode):
    with pytest.raises(BrokerMisconfigured, match="does not offer TLS"):
        opened(f"{postgres_server.root.replace(':', '+asyncpg:', 1)}?ssl={mode}")
