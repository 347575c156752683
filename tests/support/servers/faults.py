"""The hooks of `celeriac_conformance.fault_suite` for each server. Name one of these classes before a suite."""

import fcntl
import os
import subprocess
import uuid
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from support.servers.redis import KVROCKS, RedisServer
from support.servers.sql import sql
from support.waiting import eventually


def _name() -> str:
    return f"test_{uuid.uuid4().hex[:20]}"


class OnRedis:
    def new_url(self, folder: Path) -> str:
        # A new store is a new prefix, because the proxy keeps its target.
        if not hasattr(self, "server"):
            self.server = self._started({"repl-diskless-sync-delay": "0"}, password="secret")
        return self.server.url(global_keyprefix=f"{_name()}:")

    def _started(self, options=None, **kwargs) -> RedisServer:
        server = RedisServer(self.folder / _name(), options, **kwargs)
        self._stack.callback(server.kill)
        server.start()
        return server

    @contextmanager
    def _configured(self, name, value):
        with self.server.client() as client:
            before = client.config_get(name)[name]
            client.config_set(name, value)
            yield
            client.config_set(name, before)

    @contextmanager
    def read_only(self):
        replica = self._started(
            {"replicaof": f"127.0.0.1 {self.server.port}", "masterauth": "secret"}, password="secret"
        )
        primary, self.proxy.target = self.proxy.target, ("127.0.0.1", replica.port)
        yield
        self.proxy.target = primary

    @contextmanager
    def writes_stalled(self):
        """As in a failover by hand."""
        if KVROCKS:
            pytest.skip("Kvrocks cannot pause writes")
        with self.server.client() as client:
            client.execute_command("CLIENT", "PAUSE", 600_000, "WRITE")
            try:
                yield
            finally:
                client.execute_command("CLIENT", "UNPAUSE")

    def count_connections(self):
        with self.server.client() as client:
            return len(client.client_list())

    def password_changed(self):
        return self._configured("requirepass", "other")

    def full(self):
        if KVROCKS:
            pytest.skip("Kvrocks has no maxmemory")
        return self._configured("maxmemory", "1")


class OnPostgres:
    @pytest.fixture(autouse=True, scope="class")
    @classmethod
    def _server(cls, postgres_server):
        cls.server = postgres_server
        if not sql(cls.server.root, "SELECT FROM pg_roles WHERE rolname = 'guarded'"):
            sql(cls.server.root, "CREATE USER guarded SUPERUSER PASSWORD 'secret'")
        yield
        sql(cls.server.root, "DROP OWNED BY guarded CASCADE")
        sql(cls.server.root, "DROP USER guarded")

    def new_url(self, folder: Path) -> str:
        return self.server.new_schema().replace("test@", "guarded:secret@")

    @contextmanager
    def _between(self, first, last):
        sql(self.server.root, first)
        try:
            yield
        finally:
            sql(self.server.root, last)

    def writes_stalled(self):
        return self.server.without_standby()

    def count_connections(self):
        return sql(self.server.root, "SELECT count(*) FROM pg_stat_activity WHERE usename = 'guarded'")[0][0]

    def read_only(self):
        """A standby refuses writes with the same error, 25006."""
        return self._between(
            "ALTER USER guarded SET default_transaction_read_only = on", "ALTER USER guarded RESET ALL"
        )

    def password_changed(self):
        return self._between("ALTER USER guarded PASSWORD 'other'", "ALTER USER guarded PASSWORD 'secret'")

    def full(self):
        """Every new row version raises the error of a full disk, 53100."""
        schema = self.url.rpartition("=")[2]
        tables = sql(self.server.root, "SELECT tablename FROM pg_tables WHERE schemaname = :name", name=schema)
        return self._between(
            f"CREATE FUNCTION {schema}.refuse() RETURNS trigger LANGUAGE plpgsql AS "
            "$$ BEGIN RAISE disk_full USING MESSAGE = 'could not extend file: No space left on device'; END $$;"
            + "".join(
                f"CREATE TRIGGER refuse BEFORE INSERT OR UPDATE ON {schema}.{table} "
                f"FOR EACH ROW EXECUTE FUNCTION {schema}.refuse();"
                for (table,) in tables
            ),
            f"CREATE OR REPLACE FUNCTION {schema}.refuse() RETURNS trigger LANGUAGE plpgsql AS "
            "$$ BEGIN RETURN NEW; END $$",
        )


@pytest.mark.proof
class OnMariaDb:
    fixture = "mariadb_server"
    read_only_variable = "tx_read_only"

    @pytest.fixture(autouse=True, scope="class")
    @classmethod
    def _server(cls, request):
        cls.server = request.getfixturevalue(cls.fixture)
        cls.user = f"{_name()}@'127.0.0.1'"
        sql(cls.server.root, f"CREATE USER {cls.user} IDENTIFIED BY 'secret'")
        sql(cls.server.root, f"GRANT ALL ON *.* TO {cls.user}")

    def new_url(self, folder: Path) -> str:
        return self.server.new_database().replace("root@", f"{self.user.partition('@')[0]}:secret@")

    _between = OnPostgres._between

    def writes_stalled(self):
        """As during a backup. The tests of the adapter have a server that waits for a replica."""
        return self.server.tables_locked()

    def count_connections(self):
        query = "SELECT count(*) FROM information_schema.processlist WHERE db = :name"
        return sql(self.server.root, query, name=self.url.rpartition("/")[2])[0][0]

    def read_only(self):
        return self._between(*(f"SET GLOBAL {self.read_only_variable} = {value}" for value in (1, 0)))

    def password_changed(self):
        return self._between(*(f"ALTER USER {self.user} IDENTIFIED BY '{word}'" for word in ("other", "secret")))

    @contextmanager
    def full(self):
        """Every new row raises the error of a full tablespace, 1114."""
        tables = [table for table, kind in sql(self.url, "SHOW FULL TABLES") if kind == "BASE TABLE"]
        refuse = "SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1114, MESSAGE_TEXT = 'The table is full'"
        for table in tables:
            sql(self.url, f"CREATE TRIGGER refuse_{table} BEFORE INSERT ON {table} FOR EACH ROW {refuse}")
        yield
        for table in tables:
            sql(self.url, f"DROP TRIGGER refuse_{table}")


class OnMySql(OnMariaDb):
    fixture = "mysql_server"
    read_only_variable = "transaction_read_only"


@pytest.mark.proof
class OnRabbit:
    @pytest.fixture(autouse=True, scope="class")
    @classmethod
    def _server(cls, rabbit_of_stages):
        cls.server = rabbit_of_stages
        cls.server.start()  # the tests of the adapter stop it when they end

    def new_url(self, folder: Path) -> str:
        vhost, self.user = self.server.make_vhost(), _name()
        self._stack.callback(vhost.drop)
        self.server.make_user(self.user)
        self.server.allow(self.user, vhost.name)
        return vhost.url(user=self.user, password="secret")

    @contextmanager
    def password_changed(self):
        self.server.make_user(self.user, "other")
        yield
        self.server.make_user(self.user)

    @contextmanager
    def full(self):
        with self.server.short_of_memory():
            yield
        eventually(lambda: "memory" not in self.server.alarms())

    @contextmanager
    def writes_stalled(self):
        """The queues' processes are suspended, so that no message is confirmed."""
        vhost = self.url.rpartition("/")[2]
        for_each_queue = '[sys:{}(amqqueue:get_pid(Q)) || Q <- rabbit_amqqueue:list(<<"{}">>)].'
        self.server.evaluate(for_each_queue.format("suspend", vhost))
        try:
            yield
        finally:
            self.server.evaluate(for_each_queue.format("resume", vhost))


@pytest.mark.proof
class OnSqlite:
    def new_url(self, folder: Path) -> str:
        """Use a small file system of its own, where this user may mount one."""
        self.path = folder / "store.db"
        mount = ["mount", "-t", "tmpfs", "-o", "size=32m", "tmpfs", folder]
        if not subprocess.run(mount, capture_output=True, check=False).returncode:
            self._stack.callback(subprocess.run, ["umount", "--lazy", folder], check=True)
        return f"sqlite:///{self.path}"

    @contextmanager
    def silence(self):
        """A process is suspended while it writes."""
        with Path(f"{self.path}-lock").open() as gate:
            fcntl.flock(gate, fcntl.LOCK_EX)
            yield

    writes_stalled = silence

    def count_connections(self):
        """Count the descriptors of the database's files, which all connections of this process have."""
        return sum(file.path == f"{self.path}-wal" for file in psutil.Process().open_files())

    @contextmanager
    def full(self):
        if not os.path.ismount(self.path.parent):
            pytest.skip("this user may not mount a file system")
        filler = self.path.with_name("filler")
        with ExitStack() as stack:
            stack.callback(filler.unlink)
            with suppress(OSError), filler.open("wb", buffering=0) as file:
                while file.write(bytes(1 << 20)):
                    continue
            yield
