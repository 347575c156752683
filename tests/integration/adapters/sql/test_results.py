"""Results in Celery's tables: formats, settings, expiry, and the statements for Oracle."""

import math
import pickle
from datetime import datetime, timedelta, timezone

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import oracle

from celeriac._core.model.message import Record
from celeriac._core.model.runs.context import Context
from celeriac._core.model.workflows.chords import ChordHeader, HeaderResult
from celeriac.adapters.sql import chords, kv, results, schema
from celeriac.adapters.sql.database import Database
from celeriac.exceptions import BackendRejected, ContentDisallowed
from support.databases import clean_url, variants
from support.servers.sql import sql
from support.waiting import WAIT_S

pytestmark = pytest.mark.slow


@pytest.fixture(params=variants("postgres", "mariadb", "mysql", first="sqlite"))
def url(request, tmp_path):
    return "db+" + clean_url(request, request.param, tmp_path)


def create_old_table(url, **rows):
    """Create the table of Celery 5.6, with rows given as ``task_id=(status, value, age)``."""
    table = sa.Table(
        "celery_taskmeta",
        sa.MetaData(),
        sa.Column("id", sa.Integer, sa.Sequence("task_id_sequence"), primary_key=True),
        sa.Column("task_id", sa.String(155), unique=True),
        sa.Column("status", sa.String(50)),
        sa.Column("result", sa.LargeBinary),
        sa.Column("date_done", sa.DateTime),
        sa.Column("traceback", sa.Text),
    )
    now = datetime.now(timezone.utc).replace(tzinfo=None)
    with sa.create_engine(Database(url, {}).url, poolclass=sa.NullPool).begin() as conn:
        table.create(conn)
        for name, (status, value, age) in rows.items():
            row = {"task_id": name, "status": status, "result": pickle.dumps(value), "date_done": now - age}
            conn.execute(table.insert(), row)


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    ("serializer", "compression"),
    [("json", None), ("json", "zlib"), ("pickle", None), ("msgpack", None), ("yaml", None)],
)
def test_every_field_survives_in_every_serializer(url, make_app, serializer, compression):
    settings = {"result_serializer": serializer, "result_accept_content": [serializer], "result_extended": True}
    app = make_app(backend=url, result_compression=compression, **settings)
    request = Context(id="a", task="add", args=[1, 2], kwargs={"k": "é"}, hostname="w@h", retries=2)
    app.backend.store_result("a", {"value": [1, None, math.inf]}, "SUCCESS", request=request)
    app.backend.store_result("b", KeyError("gone"), "FAILURE", "a\0b")
    app.backend.store_result("c", None, "SUCCESS")
    a, b, c = map(app.AsyncResult, "abc")
    assert (a.result, a.name, a.args, a.kwargs) == ({"value": [1, None, math.inf]}, "add", [1, 2], {"k": "é"})
    assert (a.worker, a.retries) == ("w@h", 2)
    assert abs(a.date_done - datetime.now(timezone.utc)) < timedelta(minutes=10)
    assert (repr(b.result), b.traceback) == ("KeyError('gone')", "a\\x00b")
    assert (c.state, c.result) == ("SUCCESS", None)


class Witness:
    """Notes that it was unpickled."""

    loads = 0

    def __init__(self):
        self.state = 1

    def __setstate__(self, state):
        Witness.loads += 1


def test_a_pickle_of_an_older_celery_is_loaded_only_if_it_is_accepted(url, make_app):
    error = {"exc_type": "ValueError", "exc_message": ["boom"], "exc_module": "builtins"}
    now = timedelta(0)
    create_old_table(url, a=("SUCCESS", {1: 2}, now), b=("FAILURE", error, now), c=("SUCCESS", Witness(), now))
    with pytest.raises(ContentDisallowed, match="pickle"):
        make_app(backend=url).AsyncResult("c").get(timeout=1)
    assert Witness.loads == 0
    app = make_app(backend=url, result_accept_content=["json", "pickle"])
    assert app.AsyncResult("a").result == {1: 2}
    assert repr(app.AsyncResult("b").result) == "ValueError('boom')"


def test_an_older_table_is_written_without_being_altered_and_only_the_cleanup_task_deletes_its_old_rows(url, make_app):
    create_old_table(url, old=("SUCCESS", 1, timedelta(days=2)), recent=("SUCCESS", 1, timedelta(hours=2)))
    app = make_app(backend=url, result_serializer="pickle", result_accept_content=["pickle"])
    app.backend.store_result("new", 1, "STARTED")
    app.backend.store_result("new", {3}, "SUCCESS")
    app.backend.store_result("new", 4, "SUCCESS")
    assert len(sql(url, "SELECT * FROM celery_taskmeta")) == 3

    app.tasks[app.schedules.get("celery.backend_cleanup").entry.task]()
    rows = sql(url, "SELECT * FROM celery_taskmeta ORDER BY id")
    assert [(len(row), row[1], pickle.loads(row[3])) for row in rows] == [(6, "recent", 1), (6, "new", {3})]


def test_in_our_own_table_a_writer_deletes_our_expired_rows_and_leaves_celerys(url, make_app):
    earlier = make_app(backend=url).backend
    for task_id in ("ours", "celerys"):
        earlier.store_result(task_id, 1, "SUCCESS")
    sql(url, "UPDATE celery_taskmeta SET date_done = '2020-01-01 00:00:00.000000', expires_at = 1")
    sql(url, "UPDATE celery_taskmeta SET expires_at = NULL WHERE task_id = 'celerys'")

    def stored_ids():
        return [row[0] for row in sql(url, "SELECT task_id FROM celery_taskmeta ORDER BY id")]

    backend = make_app(backend=url).backend
    backend.store_result("new", 1, "SUCCESS")
    assert stored_ids() == ["celerys", "new"]
    backend.cleanup()
    assert stored_ids() == ["new"]


def test_ids_that_are_too_long_for_celerys_column_have_their_own_results(url, make_app):
    create_old_table(url)
    app = make_app(backend=url)
    ids = ["é" * 155, "é" * 156, "é" * 254 + "a", "é" * 254 + "b"]
    for number, task_id in enumerate(ids):
        app.backend.store_result(task_id, None, "STARTED")
        app.backend.store_result(task_id, number, "SUCCESS")
    app.GroupResult(ids[-1], [app.AsyncResult(each) for each in ids]).save()
    assert app.GroupResult.restore(ids[-1]).get(timeout=WAIT_S) == [0, 1, 2, 3]
    app.AsyncResult(ids[-1]).forget()
    assert [app.AsyncResult(each).state for each in ids[-2:]] == ["SUCCESS", "PENDING"]


def test_results_are_kept_if_they_never_expire(url, make_app):
    create_old_table(url, old=("SUCCESS", 1, timedelta(days=900)))
    backend = make_app(backend=url, result_expires=None).backend
    backend.store_result("new", 1, "SUCCESS")
    backend.cleanup()
    assert len(sql(url, "SELECT * FROM celery_taskmeta")) == 2


@pytest.mark.proof
def test_a_result_too_large_for_celerys_column_becomes_a_failure(mariadb_server, make_app):
    url = "db+" + mariadb_server.new_database()
    create_old_table(url)
    app = make_app(backend=url)
    with pytest.raises(BackendRejected, match="column 'result'"):
        app.backend.store_result("a", "x" * 100_000, "SUCCESS")
    assert isinstance(app.AsyncResult("a").result, BackendRejected)


@pytest.mark.parametrize(("is_celerys_table", "other_id"), [(False, "order "), (True, "ORDER"), (True, "ordér")])
def test_ids_that_mariadb_takes_for_equal_are_refused_with_that_reason(
    mariadb_server, make_app, is_celerys_table, other_id
):
    url = "db+" + mariadb_server.new_database()
    if is_celerys_table:
        create_old_table(url)
    app = make_app(backend=url)
    app.backend.store_result("order", 1, "SUCCESS")

    with pytest.raises(BackendRejected, match=r"Duplicate entry.*use ids that differ in more than final spaces"):
        app.backend.store_result(other_id, 2, "SUCCESS")
    assert app.AsyncResult("order").result == 1


def test_the_database_settings_apply(postgres_server, make_app):
    url, engines = postgres_server.new_database(), []
    sql(url, "CREATE SCHEMA jobs")
    app = make_app(
        backend="database",
        database_url=url,
        database_table_names={"task": "outcomes", "group": "groups"},
        database_table_schemas={"task": "jobs"},
        database_engine_options={"pool_size": 3, "pool_pre_ping": True},
        database_engine_callback=engines.append,
    )
    app.backend.store_result("a", 1, "SUCCESS")
    app.GroupResult("g", [app.AsyncResult("a")]).save()
    assert sql(url, "SELECT task_id FROM jobs.outcomes") == [("a",)]
    assert sql(url, "SELECT taskset_id FROM public.groups") == [("g",)]
    assert [engine.pool.size() for engine in engines] == [3]


def test_sqlite_in_memory_keeps_results_within_the_process(make_app):
    app = make_app(backend="db+sqlite://")
    app.backend.store_result("a", 1, "SUCCESS")
    assert app.AsyncResult("a").get(timeout=1) == 1


def test_every_statement_of_the_backend_compiles_for_oracle(tmp_path):
    """No Oracle server is available, so the statements are collected on SQLite, which takes the same paths."""
    statements = []
    db = Database(f"sqlite:///{tmp_path}/a.db", {})
    store = results.Results(db, {})
    db.open(lambda: (store.prepare(), schema.Tables(db, True, [schema.RESULTS], ()).require(schema.RESULTS)))

    @sa.event.listens_for(db.check_open(), "before_execute")
    def collect(_conn, statement, many, one, _options):
        keys = list(many[0] if many else one)
        statements.append(statement.compile(dialect=oracle.dialect(), column_keys=keys))

    record = Record("a", "STARTED", b"", 0)
    steps = [
        *[(store.write, [record])] * 2,
        (store.read, ["a"]),
        (store.tasks.delete_expired, 0),
        (store.forget, ["a"]),
        *[(kv.incr, "n", 1, 9)] * 2,
        (kv.set_value, "k", b"", 1e-9),
        (kv.get_many, ["k"]),
        (kv.scan_after, "k", None),
        (kv.delete_expired,),
        (chords.register_chords, [ChordHeader("g", 1), ChordHeader("old", 1, expires_s=-1)]),
        (chords.add_result, HeaderResult("g", "a", 0, b"")),
        (chords.read_results, "g"),
        (chords.delete_expired,),
    ]
    for step in steps:
        db.write(*step)
    db.close()
    tables = [*store.tables, schema.versions, *schema.RESULTS.tables]
    statements += [sa.schema.CreateTable(table).compile(dialect=oracle.dialect()) for table in tables]
    texts = list(map(str, statements))
    assert len(set(texts)) > 25
    assert any("task_id_sequence.nextval" in text for text in texts)
    # Oracle refuses a row limit together with a lock, and boolean values as columns.
    assert not [text for text in texts if ("FETCH FIRST" in text and "FOR UPDATE" in text) or "SELECT EXISTS" in text]
