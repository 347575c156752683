"""Creating and upgrading tables, users who may not create any, and releases that share them during a deploy."""

import re
import sqlite3
from contextlib import closing, nullcontext

import pytest
import sqlalchemy as sa

from celeriac import chord
from celeriac._core.model.message import Message
from celeriac._core.model.workflows.chords import ChordHeader
from celeriac.adapters.sql import schema
from celeriac.adapters.sql.backend import SqlBackend
from celeriac.adapters.sql.broker import SqlBroker
from celeriac.adapters.sql.database import Database
from celeriac.adapters.sql.deadlines import BULK
from celeriac.adapters.sqlite.connection import SqliteConnection
from celeriac.adapters.sqlite.schema import MIGRATIONS, SqliteMigration
from celeriac.cli.program import run
from celeriac.exceptions import BackendMisconfigured, BrokerMisconfigured, BrokerUnavailable, ImproperlyConfigured
from support.databases import clean_url, variants, working
from support.processes import run_python, start_python
from support.servers.sql import sql
from support.waiting import WAIT_S, eventually
from support.workers import Worker, lines

pytestmark = pytest.mark.slow

CELERYS_TABLES = {"celery_taskmeta", "celery_tasksetmeta"}
ALL_TABLES = {*schema.METADATA.tables, *CELERYS_TABLES}


@pytest.fixture(params=variants("mariadb", "mysql"))
def url(request, tmp_path):
    return clean_url(request, request.param, tmp_path)


def tables_in(url):
    with closing(Database(url, {})) as db:
        db.open(lambda: None)
        inspector = sa.inspect(db.check_open())
        return {name for each in (db.schema, db.named_schema) for name in inspector.get_table_names(each)}


def with_data_rights(url):
    """Return the URL for a new user who may use the existing tables and create none."""
    user = url.rpartition("/")[2]
    sql(url, f"CREATE USER {user}; GRANT USAGE ON SCHEMA celeriac TO {user}")
    sql(url, f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public, celeriac TO {user}")
    sql(url, f"GRANT USAGE ON ALL SEQUENCES IN SCHEMA public, celeriac TO {user}")
    return url.replace("test@", f"{user}@")


def command(app, action):
    return run(["schema", action], prog_name="celeriac", app=app)


def upgraded(component, is_compatible):
    step = schema.Upgrade(
        lambda _: [sa.DDL("ALTER TABLE %(fullname)s ADD added integer").against(schema.kv)], is_compatible
    )
    return component._replace(upgrades=(*component.upgrades, step))


def add_a_column_to_every_table(conn):
    for (table,) in conn.execute(
        "select name from sqlite_master where type='table' and name not like 'sqlite%'"
    ).fetchall():
        conn.execute(f"alter table {table} add added int")


def upgrade_as_a_newer_release(url, component, is_compatible):
    if url.startswith("sqlite"):
        step = SqliteMigration(add_a_column_to_every_table, is_compatible)
        with closing(SqliteConnection(url.removeprefix("sqlite:///"), WAIT_S, False, (*MIGRATIONS, step))) as file:
            file.read(lambda _: None)
    else:
        schema.Tables(Database(url, {}), True, [upgraded(component, is_compatible)], ()).migrate(
            may_upgrade=True, is_dry_run=False
        )


def test_the_first_send_creates_all_tables_so_that_data_rights_suffice_afterwards(postgres_server, make_app, tmp_path):
    url = postgres_server.new_database()
    result = make_app(url).send_task("add", (1, 2))
    assert tables_in(f"{url}?schema=celeriac") == ALL_TABLES - CELERYS_TABLES
    assert tables_in(f"{url}?schema=public") == CELERYS_TABLES
    with working(tmp_path, with_data_rights(url)):
        assert result.get(WAIT_S) == 3


@pytest.mark.parametrize("remedy", ["statement", "parameter"])
def test_a_role_that_may_not_create_the_schema_is_told_two_remedies(postgres_server, make_app, capsys, remedy):
    url = postgres_server.new_database()
    role = f"May-not-{remedy}"
    sql(url, f'CREATE USER "{role}"; GRANT CREATE ON SCHEMA public TO "{role}"')
    limited = url.replace("test@", f"{role}@")
    with pytest.raises(BrokerMisconfigured) as raised:
        make_app(limited).send_task("add")
    statement, parameter = re.search(r"`(CREATE SCHEMA .*?)`, or add (\S+)", str(raised.value)).groups()
    assert command(make_app(limited), "create") == 78
    assert statement in capsys.readouterr().err
    if remedy == "statement":
        sql(url, statement)
    else:
        limited += parameter
    assert make_app(limited).send_task("add").state == "PENDING"


@pytest.mark.parametrize(
    ("role", "path", "of_results"),
    [
        ("celeriac", "", "public"),
        ("test", "celeriac,public", "public"),
        ("test", "celeriac", "celeriac"),
        ("test", "shop", "shop"),
    ],
)
def test_celerys_tables_are_where_they_would_be_without_our_schema(postgres_server, make_app, role, path, of_results):
    url = postgres_server.new_database()
    sql(url, "CREATE SCHEMA shop")
    if role != "test":
        sql(url, f"CREATE USER {role} SUPERUSER")
    app = make_app(url.replace("test@", f"{role}@") + (f"?options=-csearch_path%3D{path}" if path else ""))
    task_id = app.send_task("add").id
    app.backend.store_result(task_id, 1, "SUCCESS")
    assert sql(url, "SELECT task_id FROM celeriac.celeriac_message") == [(task_id,)]
    assert sql(url, f"SELECT task_id FROM {of_results}.celery_taskmeta") == [(task_id,)]


def test_a_schema_in_the_options_of_the_engine_holds_all_tables(postgres_server, make_app):
    url = postgres_server.new_schema()
    options = {"execution_options": {"schema_translate_map": {None: url.rpartition("=")[2]}}}
    make_app(postgres_server.root, broker_transport_options={"engine_options": options}).send_task("add")
    assert tables_in(url) == ALL_TABLES


def test_the_tables_of_an_atomic_task_are_not_moved_to_our_schema(postgres_server, opened):
    url = postgres_server.new_database()
    transaction = opened(url).transactions.task_transaction()
    transaction.begin(None)
    sa.Table("orders", sa.MetaData(), sa.Column("id", sa.Integer)).create(transaction.connection)
    transaction.commit()
    assert "orders" in tables_in(f"{url}?schema=public")


def test_a_broker_without_results_has_a_state_store_without_celerys_tables(postgres_server, make_app):
    url = postgres_server.new_database()
    make_app(url, "disabled").send_task("add")
    assert tables_in(url) == ALL_TABLES - CELERYS_TABLES
    assert make_app(with_data_rights(url), "disabled")._celeriac.state_store.open("a test").incr("n", 1, None) == 1


def test_plain_tasks_need_only_celerys_tables(postgres_server, make_app, tmp_path):
    url = postgres_server.new_database()
    assert command(make_app(backend=f"db+{url}"), "create") == 0
    sql(url, f"DROP TABLE {', '.join(tables_in(url) - CELERYS_TABLES)}")
    broker, limited = f"sqlite:///{tmp_path}/tasks.db", f"db+{with_data_rights(url)}"
    with working(tmp_path, broker, limited), closing(SqlBackend(limited, {})) as backend:
        assert make_app(broker, limited).send_task("add", (1, 2)).get(WAIT_S) == 3
        backend.open()
        with pytest.raises(BackendMisconfigured, match=r"permission denied.*celeriac schema upgrade"):
            backend.chords.register_chords([ChordHeader("group", 1)])


@pytest.mark.parametrize("kind", ["schema", *variants("mariadb", "mysql")])
def test_the_printed_statements_create_all_tables(request, kind, postgres_server, make_app, capsys, tmp_path):
    url = postgres_server.new_schema() if kind == "schema" else clean_url(request, kind, tmp_path)
    app = make_app(url, broker_transport_options={"create_tables": False})
    assert command(app, "sql") == 0
    assert tables_in(url) == set()
    for statement in capsys.readouterr().out.partition("\n")[2].split(";\n")[:-1]:
        sql(url.partition("?")[0], statement)
    assert tables_in(url) >= ALL_TABLES
    assert command(app, "upgrade") == 0
    assert "already up to date" in capsys.readouterr().out
    app.send_task("add")
    app.backend.store_result("a", 1, "SUCCESS")


def test_only_upgrade_changes_older_tables_if_create_tables_is_off(url, make_app, monkeypatch, capsys):
    def app():
        return make_app(url, broker_transport_options={"create_tables": False})

    with pytest.raises(BrokerMisconfigured, match="create_tables is off; run `celeriac schema upgrade`"):
        app().send_task("add")
    assert command(app(), "create") == 0
    app().send_task("add")
    monkeypatch.setattr(schema, "BROKER", upgraded(schema.BROKER, True))
    with pytest.raises(BrokerMisconfigured, match="outdated"):
        app().send_task("add")
    assert [command(app(), action) for action in ("create", "sql", "upgrade", "upgrade")] == [78, 0, 0, 0]
    assert "ADD added integer;" in capsys.readouterr().out
    assert sql(url, "SELECT added FROM celeriac_kv") == []
    app().send_task("add")


def upgrade_with_an_index(url, monkeypatch):
    """Make this a release whose upgrade adds an index to the table of messages."""
    sql(url, "DROP INDEX celeriac_message_lane" + " ON celeriac_message" * url.startswith("mysql"))
    upgrade = schema.Upgrade(lambda _: (), is_compatible=True)
    monkeypatch.setattr(schema, "BROKER", schema.BROKER._replace(upgrades=(upgrade,)))


@pytest.mark.parametrize("by_hand", [0, 1], ids="{} statements by hand".format)
def test_an_upgrade_keeps_the_messages_and_adds_only_what_is_missing(url, opened, monkeypatch, by_hand):
    opened(url).publish([Message("kept", "add", "q", b"{}", b"[]")])
    upgrade_with_an_index(url, monkeypatch)
    printed = SqlBroker(url, {}).migrate_schema(may_upgrade=True, is_dry_run=True)
    assert [statement.split()[0] for statement in printed] == ["CREATE", "UPDATE"]
    for statement in printed[:by_hand]:
        sql(url, statement.replace("INDEX", "INDEX CONCURRENTLY" if url.startswith("postgresql") else "INDEX"))
    broker = opened(url)
    assert [each.message.id for each in broker.take(["q"], 10, 0)] == ["kept"]
    indexes = broker.database.read(
        lambda conn: sa.inspect(conn).get_indexes(schema.message.name, broker.database.schema)
    )
    assert {each["name"] for each in indexes} == {each.name for each in schema.message.indexes}
    assert sql(url, "SELECT version, oldest_version FROM celeriac_schema WHERE component = 'broker'") == [(2, 1)]


def test_an_upgrade_gives_up_soon_if_a_transaction_keeps_the_table_in_use(url, opened, monkeypatch):
    monkeypatch.setattr(schema, "_ALTER_WAIT_S", 1)
    sender = opened(url)
    upgrade_with_an_index(url, monkeypatch)

    def upgrade_during_a_write(conn):
        conn.execute(schema.message.delete())
        with closing(SqlBroker(url, {})) as broker, pytest.raises(BrokerUnavailable, match="session holds a lock"):
            broker.open()

    sender.database.write(upgrade_during_a_write, timeout=BULK)
    opened(url)


def wait_for_error(worker, words):
    eventually(lambda: re.search(f"ERROR.*{words}.*include_name", worker.output()), WAIT_S)


def test_a_worker_logs_an_error_for_a_dropped_table_and_goes_on_when_it_is_back(url, make_app, tmp_path):
    app = make_app(url)
    with working(tmp_path, url) as worker:
        assert app.send_task("add", (1, 2)).get(WAIT_S) == 3
        sql(url, "DROP TABLE celery_taskmeta")
        result = app.send_task("add", (2, 3))
        wait_for_error(worker, "dropped.*celery_taskmeta")
        assert command(app, "create") == 0
        assert result.get(WAIT_S) == 5
        sql(url, "DROP TABLE celeriac_message")
        wait_for_error(worker, "dropped.*celeriac_message")
        assert command(app, "create") == 0
        assert app.send_task("add", (3, 4)).get(WAIT_S) == 7


def test_a_worker_logs_an_error_for_a_table_that_is_dropped_from_its_file(tmp_path):
    url = f"sqlite:///{tmp_path}/tasks.db"
    with working(tmp_path, url) as worker:
        sql(url, "DROP TABLE ready")
        wait_for_error(worker, "dropped.*ready")


@pytest.mark.never_rerun
def test_the_loss_of_all_tables_is_logged_once_even_if_they_are_back(postgres_server, opened, monkeypatch, caplog):
    monkeypatch.setattr(schema, "RECHECK_S", 0)
    url = postgres_server.new_database()
    idle, busy, state = opened(url), opened(url), opened(url, SqlBackend)
    sql(url, "DROP SCHEMA celeriac CASCADE")
    with pytest.raises(BackendMisconfigured, match="celeriac schema create"):
        state.kv.get_many(["a"])
    opened(url)
    for count, look in enumerate((idle.wakeups.probe, busy.sweep), 2):
        look()
        look()
        assert [each.levelname for each in caplog.records if "were dropped" in each.message] == ["ERROR"] * count


def test_the_command_says_if_there_is_no_sql_database(make_app, capsys):
    assert command(make_app(), "create") == 78
    assert "SQL database" in capsys.readouterr().err


@pytest.mark.parametrize("is_compatible", [True, False])
def test_a_newer_release_upgrades_the_tables_and_older_ones_go_on_or_are_refused(
    url, make_app, monkeypatch, is_compatible
):
    monkeypatch.setattr(schema, "RECHECK_S", 0)
    running = make_app(url)
    running.send_task("add")
    running.backend.store_result("a", 1, "SUCCESS")
    with monkeypatch.context() as patch:
        patch.setattr(schema, "RESULTS", upgraded(schema.RESULTS, is_compatible))
        with closing(SqlBackend(url, {})) as newer:
            newer.open()
    for app in (running, make_app(url)):
        for call in (
            lambda app: app.send_task("add"),
            lambda app: app.backend.store_result("b", 1, "SUCCESS"),
            lambda app: app._celeriac.producer.broker().sweep(),
        ):
            with nullcontext() if is_compatible else pytest.raises(ImproperlyConfigured, match=r"version 2.* knows 1"):
                call(app)
    assert sql(url, "SELECT added FROM celeriac_kv") == []


def test_an_old_worker_goes_on_after_a_compatible_migration_of_its_file(make_app, tmp_path):
    url = f"sqlite:///{tmp_path}/tasks.db"
    with working(tmp_path, url):
        upgrade_as_a_newer_release(url, None, True)
        assert make_app(url).send_task("add", (1, 2)).get(WAIT_S) == 3


@pytest.mark.parametrize("kind", variants("postgres", "mariadb", first="sqlite"))
def test_an_old_worker_and_scheduler_exit_after_an_incompatible_upgrade(request, kind, tmp_path):
    url = clean_url(request, kind, tmp_path)
    beat = ["-m", "celeriac", "-A", "sql_jobs", "-b", url, "beat"]
    with working(tmp_path, url) as worker:
        scheduler = start_python(beat, cwd=tmp_path, log=tmp_path / "beat.log")
        try:
            eventually(lambda: lines(tmp_path / "ticks"), WAIT_S)
            upgrade_as_a_newer_release(url, schema.RESULTS, False)
            assert worker.process.wait(WAIT_S) == scheduler.wait(WAIT_S) == 69
        finally:
            scheduler.kill()
        for output in (worker.output(), (tmp_path / "beat.log").read_text()):
            assert "a newer release has upgraded" in output
            assert "Traceback" not in output
            assert "running and reachable" not in output
    assert Worker(tmp_path, app="sql_jobs", environment={"CELERY_BROKER_URL": url}).process.wait(WAIT_S) == 69


@pytest.mark.proof
def test_a_chord_that_an_old_worker_cannot_count_is_finished_by_another(postgres_server, make_app, tmp_path):
    url = postgres_server.new_database()
    app = make_app(url)
    with working(tmp_path, url) as worker:
        result = chord([app.signature("hold", ("go",))], app.signature("total")).delay()
        eventually(lambda: result.parent.results[0].state == "HOLDING", WAIT_S)
        upgrade_as_a_newer_release(url, schema.RESULTS, False)
        eventually(lambda: "a newer release" in worker.output(), WAIT_S)
        (tmp_path / "go").touch()
        assert worker.process.wait(WAIT_S) == 69
    sql(url, "UPDATE celeriac_schema SET version = 1, oldest_version = 1")  # this release now stands for the newer one
    with working(tmp_path, url):
        assert result.get(WAIT_S) > 0


@pytest.mark.proof
def test_an_old_worker_exits_if_only_its_result_backend_was_upgraded(postgres_server, make_app, tmp_path):
    broker, url = f"sqlite:///{tmp_path}/tasks.db", postgres_server.new_database()
    app = make_app(broker, "disabled")
    with working(tmp_path, broker, f"db+{url}") as worker:
        upgrade_as_a_newer_release(url, schema.RESULTS, False)
        eventually(lambda: app.send_task("add", (1, 2)) and worker.process.poll() is not None, WAIT_S)
        assert worker.process.returncode == 69


@pytest.mark.parametrize("method", ["lz4", "pglz"])
def test_new_tables_compress_with_lz4_if_the_server_has_it(postgres_server, opened, method):
    """A build without lz4 lists only pglz for the setting. Here a view that hides the server's own says so."""
    url = postgres_server.new_database()
    setting = "SELECT 'default_toast_compression' AS name, ARRAY['pglz'] AS enumvals"
    if method == "pglz":
        sql(url, f"CREATE VIEW public.pg_settings AS {setting}")
    broker = opened(url, connect_args={"options": "-c search_path=public,pg_catalog"})
    large = Message("a", "add", "q", b"{}", b"text " * 10_000)
    broker.publish([large])
    assert sql(url, "SELECT pg_column_compression(data) FROM celeriac_message") == [(method,)]
    assert broker.take(["q"], 1, 0)[0].message == large


def test_an_existing_result_table_keeps_its_compression(postgres_server, opened):
    url = postgres_server.new_database()
    compression = "SELECT attcompression FROM pg_attribute WHERE attrelid = to_regclass(:name) AND attname = 'result'"
    opened(url).close()
    assert sql(url, compression, name="celery_taskmeta") == [("l",)]
    sql(url, "ALTER TABLE celery_taskmeta ALTER result SET COMPRESSION default; DROP SCHEMA celeriac CASCADE")
    opened(url).migrate_schema(may_upgrade=True, is_dry_run=False)
    assert sql(url, compression, name="celery_taskmeta") == [("",)]


@pytest.mark.parametrize("action", ["create", "upgrade", "sql"])
def test_the_command_names_a_missing_column(url, make_app, capsys, action):
    assert command(make_app(url), "create") == 0
    sql(url, "ALTER TABLE celeriac_message DROP COLUMN runs_for")
    capsys.readouterr()

    assert command(make_app(url), action) == 78
    printed = capsys.readouterr()
    assert "the table celeriac_message has no column runs_for" in printed.err
    assert "up to date" not in printed.out
    assert "URL" not in printed.err


@pytest.mark.parametrize("role", ["broker", "backend", "state_backend"])
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_a_starting_worker_names_a_missing_column(request, make_app, tmp_path, kind, role):
    url = clean_url(request, kind, tmp_path)
    make_app(url).send_task("add")
    if kind == "sqlite":
        table = "task_history"
        with closing(sqlite3.connect(url.removeprefix("sqlite:///"))) as conn:
            conn.execute("ALTER TABLE task_history RENAME COLUMN value TO other")
        column = "value"
    else:
        table = "celeriac_task_history"
        sql(url, "ALTER TABLE celeriac_task_history DROP COLUMN data")
        column = "data"

    store = f"db+{url}" if kind == "postgres" and role != "broker" else url
    settings = {"broker": f"sqlite:///{tmp_path}/other.db", role: store}
    (tmp_path / "jobs.py").write_text(f"from celeriac import Celeriac\napp = Celeriac('jobs', **{settings!r})\n")
    done = run_python(["-m", "celeriac", "-A", "jobs", "worker", "-c", "1"], cwd=tmp_path)
    assert done.returncode != 0
    assert f"the table {table} has no column {column}" in done.stdout + done.stderr
