"""The URLs of asyncio drivers, which an application shares with its own engine."""

import pytest
from sqlalchemy import make_url

from celeriac.exceptions import BrokerMisconfigured
from support.databases import new_url, working
from support.servers.sql import sql
from support.waiting import WAIT_S

pytestmark = pytest.mark.slow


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
    assert app._celeriac.state_store.open("a test").incr("n", 1, None) == 1
    result = app.send_task("add")
    app.backend.store_result(result.id, 3, "SUCCESS")
    for table in ("celeriac_message", "celery_taskmeta"):
        assert sql(plain, f"SELECT task_id FROM {table}") == [(result.id,)]


@pytest.mark.proof_variants("sqlite")
@pytest.mark.parametrize(("kind", "driver"), [("postgres", "asyncpg"), ("sqlite", "aiosqlite")])
def test_a_worker_runs_on_the_url(request, tmp_path, make_app, kind, driver):
    url = new_url(request, kind, tmp_path).replace(":", f"+{driver}:", 1)
    with working(tmp_path, url):
        assert make_app(url).send_task("add", (1, 2)).get(WAIT_S) == 3


@pytest.mark.parametrize("mode", ["require", "verify-ca", "verify_full", "true"])
def test_asyncpgs_demand_for_tls_is_kept(postgres_server, opened, mode):
    with pytest.raises(BrokerMisconfigured, match="does not offer TLS"):
        opened(f"{postgres_server.root.replace(':', '+asyncpg:', 1)}?ssl={mode}", connect_timeout_s=60)


def test_the_url_may_be_an_object_of_sqlalchemy(make_app):
    url = "postgresql+asyncpg://shop:secret@db/shop"
    assert make_app(make_url(url)).conf.broker_url == url
