import getpass
import os
import subprocess

from support.servers.catalog import Server

_PROGRAM = os.environ.get("CELERIAC_TEST_MYSQLD", "bin/mysqld")


def command(run):
    shared = [run.prefix / _PROGRAM, "--no-defaults", f"--user={getpass.getuser()}", f"--datadir={run.folder}/data"]
    shared += ["--innodb-flush-log-at-trx-commit=2", "--innodb-flush-method=nosync", "--skip-innodb-doublewrite"]
    subprocess.run([*shared, "--initialize-insecure"], check=True, capture_output=True)
    network = [f"--port={run.port}", "--bind-address=127.0.0.1", f"--socket={run.folder}/socket", "--mysqlx=OFF"]
    return [*shared, *network, "--sync-binlog=0", "--innodb-file-per-table=0", "--performance-schema=OFF"]


SERVER = Server("MySQL 9.6", "real server", command, program=_PROGRAM, conda=["mysql-server=9.6.0"])
