"""Alembic's autogenerate on a database that also holds tasks, and the advice of `celeriac doctor`."""

import re
import shutil
from pathlib import Path

import pytest
import sqlalchemy as sa
from alembic import command
from alembic.autogenerate import compare_metadata
from alembic.config import Config
from alembic.migration import MigrationContext

from celeriac.adapters.sql.database import Database
from celeriac.contrib.alembic import include_name
from support.databases import clean_url
from support.doctor import doctor, write
from support.servers.sql import sql

pytestmark = pytest.mark.slow

ENV = """
import sqlalchemy as sa
from alembic import context

options = context.config.attributes
with sa.create_engine(options.pop("url"), poolclass=sa.NullPool).begin() as connection:
    context.configure(connection, target_metadata=sa.MetaData(), **options)
    context.run_migrations()
"""


def dropped_tables(folder, url, **options):
    """Return the tables that a generated revision drops, in a project that has no models."""
    scripts = folder / "migrations"
    shutil.rmtree(scripts, ignore_errors=True)
    command.init(Config(str(folder / "alembic.ini")), str(scripts))
    write(scripts, env=ENV)
    config = Config(attributes={"url": Database(url, {}).url, **options})
    config.set_main_option("script_location", str(scripts))
    revision = command.revision(config, autogenerate=True)
    return set(re.findall(r"drop_table\('(\w+)'", Path(revision.path).read_text()))


@pytest.mark.parametrize(
    ("kind", "scheme", "query", "include_schemas", "own", "endangered"),
    [
        ("postgres", "postgresql", "", False, "message", "celery_taskmeta"),
        ("postgres", "postgresql", "", True, "message", "celeriac_message"),
        ("postgres", "postgresql", "?schema=public", False, "message", "celeriac_message"),
        ("mariadb", "mysql", "", False, "celeriac_notes", "celeriac_message"),
        ("sqlite", "sqlite+aiosqlite", "", False, "message", "celeriac_message"),
        ("sqlite", "sqlite", "", False, "orders", "message"),
    ],
)
def test_the_filter_hides_our_tables_and_no_others(
    request, tmp_path, make_app, kind, scheme, query, include_schemas, own, endangered
):
    url = clean_url(request, kind, tmp_path)
    make_app(f"{scheme}:{url.partition(':')[2]}{query}").send_task("add")
    sql(url, f"CREATE TABLE {own} (id integer)")
    assert endangered in dropped_tables(tmp_path, url, include_schemas=include_schemas)
    assert dropped_tables(tmp_path, url, include_schemas=include_schemas, include_name=include_name) == {own}


def test_our_own_tables_need_no_filter_on_postgresql(postgres_server, tmp_path, make_app):
    url = postgres_server.new_database()
    make_app(url).send_task("add")
    assert dropped_tables(tmp_path, url) == {"celery_taskmeta", "celery_tasksetmeta"}


def test_the_filter_works_outside_env_py(tmp_path, make_app):
    url = f"sqlite:///{tmp_path}/shop.db"
    make_app(backend=f"db+{url}").backend.store_result("a", 1, "SUCCESS")
    sql(url, "CREATE TABLE message (id integer)")
    with sa.create_engine(url, poolclass=sa.NullPool).connect() as conn:
        context = MigrationContext.configure(conn, opts={"include_name": include_name})
        assert [table.name for _, table in compare_metadata(context, sa.MetaData())] == ["message"]


@pytest.mark.parametrize(
    ("broker", "levels"),
    [("postgresql+asyncpg://db/shop", {"plain": "warning", "unused": "warning", "own": "note"}), ("memory://", {})],
)
def test_doctor_suggests_the_filter(tmp_path, broker, levels):
    imported = "from celeriac.contrib.alembic import include_name\n"
    filtered = ENV.replace("**options", "include_name=include_name")
    files = {"plain": ENV, "unused": imported + ENV, "own": filtered, "ours": imported + filtered, "other": "DEBUG = 1"}
    for name, text in files.items():
        (tmp_path / name).mkdir()
        write(tmp_path / name, env=text)
    write(tmp_path, shop=f"from celeriac import Celeriac\napp = Celeriac('shop', broker={broker!r})")
    findings = doctor(tmp_path, "-A shop doctor --no-servers --json")
    advice = [each for each in findings if "celeriac.contrib.alembic" in each["message"]]
    assert {Path(each["file"]).parent.name: each["level"] for each in advice} == levels
