"""PostgreSQL, MariaDB, PgBouncer and Pgpool-II from the system's packages, and MySQL, on free ports."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
import uuid
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any

import sqlalchemy as sa

from support.servers.ports import free_port
from support.servers.process import Process, needs
from support.servers.tls import Authority
from support.waiting import eventually

_NOBODY = 65534
_AS_NOBODY = (
    ["setpriv", f"--reuid={_NOBODY}", f"--regid={_NOBODY}", "--clear-groups"]
    if hasattr(os, "getuid") and os.getuid() == 0
    else []
)
"""These servers refuse to run as root."""
_END_WAITING_COMMITS = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"

# SQLAlchemy 1.4 does not know psycopg 3.
_POSTGRES_DRIVER = "psycopg2" if sa.__version__.startswith("1.") else "psycopg"


@lru_cache
def _engine(url: str) -> sa.Engine:
    """Return an engine that keeps no connection. A new one would first ask the server about its version and settings."""
    return sa.create_engine(url, poolclass=sa.pool.NullPool, isolation_level="AUTOCOMMIT")


def sql(url: str, statement: str, **parameters: Any) -> list[tuple[Any, ...]]:
    """Run one statement on a connection of its own, commit it and return its rows. Our tables need no schema."""
    url = url.removeprefix("db+").removeprefix("sqla+")
    url = url.replace("mysql:", "mysql+pymysql:", 1).replace("postgresql:", f"postgresql+{_POSTGRES_DRIVER}:", 1)
    with _engine(url).connect() as conn:
        needs_path = url.startswith("postgresql") and "celeriac_" in statement and "celeriac." not in statement
        if needs_path:  # a pooler accepts no search path at the login, and would keep that of a session
            conn.exec_driver_sql("BEGIN; SET LOCAL search_path = public, celeriac")
        result = conn.execute(sa.text(statement), parameters)
        rows = [tuple(row) for row in result] if result.returns_rows else []
        if needs_path:
            conn.exec_driver_sql("COMMIT")
        return rows


def program_path(name: str) -> str:
    """Return the path of a program of a database server, which may not be on the PATH."""
    if chosen := shutil.which(name, path=os.environ.get("CELERIAC_TEST_POSTGRES_PATH", "")):
        return chosen
    paths = sorted(Path("/usr/lib/postgresql").glob(f"*/bin/{name}")) or list(Path("/usr/sbin").glob(name))
    return str(paths[-1]) if paths else needs(name)


def _folder(parent: Path | None = None) -> Path:
    """Return a folder that the server's user can access, unlike pytest's folders."""
    folder = Path(tempfile.mkdtemp(prefix="celeriac-sql-", dir=parent))
    if _AS_NOBODY:
        os.chown(folder, _NOBODY, _NOBODY)
    return folder


def _certificates(folder: Path, tls: Authority) -> list[Path]:
    """Copy the server's certificate, its key and the authority's certificate to where the server can read them."""
    copies = [Path(shutil.copy(path, folder)) for path in (*tls.certificate("server"), tls.cert)]
    for path in copies:
        os.chown(path, folder.stat().st_uid, -1)
    return copies


class SqlServer(Process):
    """A database server. Use it as a context manager, which starts it and removes it with its files."""

    root = ""
    """The URL of a database that always exists, with all rights."""

    def _set_up(self, folder: Path, name: str, command: Sequence[str], prepare: Sequence[str] = ()) -> None:
        if prepare:
            subprocess.run([*_AS_NOBODY, *prepare], cwd=folder, check=True, capture_output=True)
        Process.__init__(self, folder, name, [*_AS_NOBODY, *command], lambda: sql(self.root, "SELECT 1"))

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        shutil.rmtree(self.folder, ignore_errors=True)

    def new_database(self) -> str:
        """Create an empty database and return its URL."""
        name = f"test_{uuid.uuid4().hex}"
        sql(self.root, f"CREATE DATABASE {name}")
        return f"{self.root.rpartition('/')[0]}/{name}"


class PostgresServer(SqlServer):
    """PostgreSQL. Only the users ``guarded`` and ``rotated`` need a password.

    Args:
        durable: Whether commits wait for the disk.
        tls: Offer TLS, with a certificate of this authority. The user ``certified`` then needs one too.
        parent: Where to make its folder, in place of the system's temporary directory.
        options: Further settings, as ``name=value``.
    """

    def __init__(
        self,
        durable: bool = False,
        tls: Authority | None = None,
        parent: Path | None = None,
        options: Sequence[str] = (),
    ) -> None:
        server, initdb = program_path("postgres"), program_path("initdb")
        folder, self.port = _folder(parent), free_port()
        self.root = f"postgresql://test@127.0.0.1:{self.port}/postgres"
        (folder / "hba.conf").write_text("host all guarded,rotated all scram-sha-256\nhost all all all trust\n")
        settings = [f"fsync={'on' if durable else 'off'}", f"hba_file={folder}/hba.conf", "unix_socket_directories="]
        settings += ["max_prepared_transactions=2", *options]
        if tls is not None:
            cert, key, ca = _certificates(folder, tls)
            settings += ["ssl=on", f"ssl_cert_file={cert}", f"ssl_key_file={key}", f"ssl_ca_file={ca}"]
            hba = folder / "hba.conf"
            hba.write_text("hostssl all certified all cert\n" + hba.read_text())
        self._set_up(
            folder,
            "postgres",
            [server, "-D", "data", "-h", "127.0.0.1", "-p", str(self.port), *(f"--{setting}" for setting in settings)],
            [initdb, "-D", "data", "-U", "test", "-E", "UTF8", "--no-locale", "--no-sync"],
        )

    def new_database(self) -> str:
        """Create an empty database and return its URL."""
        return self._copy_database("template1")

    def new_database_with_tables(self) -> str:
        """Create a database with the broker's empty tables. Copying them costs a tenth of creating them."""
        return self._copy_database(self._template_with_tables)

    @cached_property
    def _template_with_tables(self) -> str:
        from celeriac.adapters.sql.broker import SqlBroker

        url = self.new_database()
        with closing(SqlBroker(url, {})) as broker:
            broker.open()
        return url.rpartition("/")[2]

    def _copy_database(self, template: str) -> str:
        # From version 15 on, the default writes each page to the log, which costs twice as much.
        major_version = int((self.folder / "data" / "PG_VERSION").read_text())
        strategy = "STRATEGY file_copy" if major_version >= 15 else ""

        name = f"test_{uuid.uuid4().hex}"
        sql(self.root, f"CREATE DATABASE {name} TEMPLATE {template} {strategy}")
        return f"{self.root.rpartition('/')[0]}/{name}"

    def new_schema(self) -> str:
        """Create an empty schema and return its URL. This is much cheaper than a database."""
        name = f"test_{uuid.uuid4().hex}"
        sql(self.root, f"CREATE SCHEMA {name}")
        return f"{self.root}?schema={name}"

    @contextmanager
    def without_standby(self) -> Iterator[None]:
        """Have each commit wait for a synchronous standby, of which there is none, until the block ends."""
        sql(self.root, "CREATE TABLE IF NOT EXISTS standby_probe ()")
        with ThreadPoolExecutor(1) as thread:
            probes = [thread.submit(int)]

            def does_commit_wait() -> bool:
                if probes[-1].done():
                    probes.append(thread.submit(sql, self.root, "INSERT INTO standby_probe DEFAULT VALUES"))
                return bool(sql(self.root, _END_WAITING_COMMITS))

            try:
                self._configure("synchronous_standby_names", "*")
                eventually(does_commit_wait)  # the server applies the setting in the background
                eventually(probes[-1].done)
                yield
            finally:
                self._configure("synchronous_standby_names", "")

    def _configure(self, name: str, value: str) -> None:
        sql(self.root, f"ALTER SYSTEM SET {name} = '{value}'")
        sql(self.root, "SELECT pg_reload_conf()")

    def kill(self) -> None:
        """End it at once, as in a crash. SIGKILL would leave its other processes and shared memory behind."""
        self._end(signal.SIGQUIT)


class MariaDbServer(SqlServer):
    """MariaDB, with its default limits. With `tls`, it offers TLS with a certificate of that authority."""

    def __init__(self, tls: Authority | None = None, options: Sequence[str] = ()) -> None:
        server, install = program_path("mariadbd"), program_path("mariadb-install-db")
        folder, self.port = _folder(), free_port()
        self.root = f"mysql://root@127.0.0.1:{self.port}/mysql"
        # A starting server deletes the temporary tables in its tmpdir, also those of another server.
        shared = ["--no-defaults", f"--datadir={folder}/data", f"--tmpdir={folder}", "--innodb-log-file-size=64M"]
        fast = ["--innodb-flush-log-at-trx-commit=2", "--innodb-file-per-table=0", "--debug-no-sync", *options]
        if tls is not None:
            fast += map("--ssl-{}={}".format, ("cert", "key", "ca"), _certificates(folder, tls))
        self._set_up(
            folder,
            "mariadb",
            [server, *shared, *fast, f"--port={self.port}", "--bind-address=127.0.0.1", f"--socket={folder}/socket"],
            [install, *shared, "--auth-root-authentication-method=normal", "--skip-test-db"],
        )

    @contextmanager
    def tables_locked(self) -> Iterator[None]:
        """Hold the lock of a backup, for which every write waits."""
        engine = sa.create_engine(self.root.replace("mysql:", "mysql+pymysql:"), poolclass=sa.pool.NullPool)
        with engine.connect() as conn:
            conn.exec_driver_sql("FLUSH TABLES WITH READ LOCK")
            yield


class MySqlServer:
    """MySQL from the catalog of servers, with its default limits."""

    def __init__(self, port: int) -> None:
        self.root = f"mysql://root@127.0.0.1:{port}/mysql"

    new_database = SqlServer.new_database
    tables_locked = MariaDbServer.tables_locked


class PgBouncer(SqlServer):
    """PgBouncer in front of all databases of a server. It is in transaction mode, unless `settings` say otherwise."""

    def __init__(self, postgres: PostgresServer, **settings: object) -> None:
        server = program_path("pgbouncer")
        folder, self.port, self.postgres = _folder(), free_port(), postgres
        self.root = f"postgresql://test@127.0.0.1:{self.port}/postgres"
        (folder / "users").write_text('"test" ""\n')
        (folder / "pgbouncer.ini").write_text(
            f"[databases]\n* = host=127.0.0.1 port={postgres.port}\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {self.port}\nunix_socket_dir =\n"
            "pool_mode = transaction\nserver_round_robin = 1\nauth_type = trust\nauth_file = users\n"
            "admin_users = test\n" + "".join(f"{name} = {value}\n" for name, value in settings.items())
        )
        self._set_up(folder, "pgbouncer", [server, "pgbouncer.ini"])

    def new_schema(self) -> str:
        """Create an empty schema and return its URL."""
        return self.postgres.new_schema().replace(self.postgres.root, self.root)


class Pgpool(SqlServer):
    """Pgpool-II with its default settings, in front of all databases of a server."""

    def __init__(self, postgres: PostgresServer) -> None:
        server = program_path("pgpool")
        folder, self.port = _folder(), free_port()
        self.root = f"postgresql://test@127.0.0.1:{self.port}/postgres"
        settings = {
            "backend_hostname0": "127.0.0.1", "backend_port0": postgres.port, "backend_weight0": 1, "port": self.port,
            "listen_addresses": "127.0.0.1", "pcp_listen_addresses": "127.0.0.1", "pcp_port": free_port(),
            "socket_dir": folder, "pcp_socket_dir": folder, "logdir": folder, "pid_file_name": folder / "pid",
            "pool_passwd": "", "sr_check_user": "test", "num_init_children": 12,
        }  # fmt: skip
        (folder / "pgpool.conf").write_text("".join(f"{name} = '{value}'\n" for name, value in settings.items()))
        (folder / "pcp.conf").touch()
        self._set_up(folder, "pgpool", [server, "-n", "-f", f"{folder}/pgpool.conf", "-F", f"{folder}/pcp.conf"])

    kill = PostgresServer.kill
