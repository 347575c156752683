"""Replication of MySQL and MariaDB. Galera and Group Replication each have two nodes that accept writes."""

import uuid
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import sqlalchemy as sa

from celeriac import chord, group
from celeriac.exceptions import BrokerMisconfigured
from celeriac.result import GroupResult
from integration.features.atomic.bank import Bank
from support.databases import keep_send_open, working
from support.servers import catalog
from support.servers.ports import free_port
from support.servers.sql import MariaDbServer, MySqlServer, sql
from support.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.proof, pytest.mark.timeout(600)]

GALERA = Path("/usr/lib/galera/libgalera_smm.so")


def start_galera_node(stack, nodes):
    if not GALERA.exists():
        pytest.skip("Galera is not installed; Debian's package is galera-4")
    address = f"127.0.0.1:{free_port()}"
    seeds = ",".join(sql(node.root, "SELECT @@wsrep_node_address")[0][0] for node in nodes)
    options = [
        "--wsrep-on",
        "--binlog-format=ROW",
        "--innodb-autoinc-lock-mode=2",
        f"--wsrep-provider={GALERA}",
        f"--wsrep-node-address={address}",
        f"--wsrep-cluster-address=gcomm://{seeds}",
        f"--wsrep-sst-receive-address=127.0.0.1:{free_port()}",
        f"--wsrep-provider-options=gmcast.listen_addr=tcp://{address};ist.recv_addr=127.0.0.1:{free_port()}",
    ]
    node = MariaDbServer(options=options)
    node.start_s *= 4
    stack.enter_context(node)
    eventually(lambda: sql(node.root, "SHOW STATUS LIKE 'wsrep_ready'")[0][1] == "ON", WAIT_S)
    return node


def start_group_member(stack, nodes):
    if not catalog.is_installed("mysql"):
        pytest.skip("MySQL is not installed; run scripts/servers install mysql")
    options = [
        f"--server-id={len(nodes) + 1}",
        "--gtid-mode=ON",
        "--enforce-gtid-consistency=ON",
        "--performance-schema=ON",
        "--report-host=127.0.0.1",
        "--plugin-load-add=group_replication.so",
        f"--group-replication-group-name={uuid.UUID(int=1)}",
        # Unlike the default stack, this one listens only on the server's own address.
        "--group-replication-communication-stack=MYSQL",
        "--group-replication-start-on-boot=OFF",
        "--group-replication-single-primary-mode=OFF",
    ]
    _, port = stack.enter_context(catalog.private("mysql", *options))
    node = MySqlServer(port)
    seeds = ",".join(f"127.0.0.1:{port_of(member)}" for member in nodes)
    sql(node.root, f"SET GLOBAL group_replication_local_address = '127.0.0.1:{port}'")
    sql(node.root, f"SET GLOBAL group_replication_group_seeds = '{seeds}'")
    sql(node.root, f"SET GLOBAL group_replication_bootstrap_group = {not nodes}")
    sql(node.root, "START GROUP_REPLICATION USER = 'root'")
    eventually(lambda: sql(node.root, "SELECT @@super_read_only") == [(0,)], WAIT_S)
    return node


def port_of(node):
    return sa.make_url(node.root).port


@pytest.fixture(scope="module", params=[start_galera_node, start_group_member], ids=["galera", "group_replication"])
def nodes(request):
    with ExitStack() as stack:
        first = request.param(stack, [])
        yield first, request.param(stack, [first])


@pytest.fixture
def cluster_server(nodes):
    return nodes[0]


def await_replication(nodes):
    name = sa.make_url(nodes[0].new_database()).database
    eventually(lambda: (name,) in sql(nodes[1].root, "SHOW DATABASES"), WAIT_S)


def test_a_worker_creates_the_tables_and_runs_workflows(request, cluster_server, make_app, tmp_path):
    url = cluster_server.new_database()
    with working(tmp_path, url):
        keep_send_open(request, url)
        app = make_app(url)
        header = [app.signature("add", (number, 0)) for number in range(50)]
        assert chord(header, app.signature("total")).delay().get(WAIT_S) == sum(range(50))
        assert app.send_task("second_try").get(WAIT_S) == 1
        result = group(app.signature("add", (number, 1)) for number in range(2)).delay()
        result.save()
        assert GroupResult.restore(result.id, app=app).get(WAIT_S) == [1, 2]


@pytest.mark.never_rerun
def test_a_write_that_conflicts_with_another_node_is_repeated(nodes, opened):
    url = nodes[0].new_database()
    sql(url, "CREATE TABLE counter (id int PRIMARY KEY, total int)")
    sql(url, "INSERT INTO counter VALUES (1, 0)")
    db = opened(url).database
    await_replication(nodes)
    other_url = url.replace(f":{port_of(nodes[0])}/", f":{port_of(nodes[1])}/")
    conflicts = ["UPDATE counter SET total = total + 10"]

    def add_one(conn):
        conn.exec_driver_sql("UPDATE counter SET total = total + 1")
        if conflicts:
            sql(other_url, conflicts.pop())

    db.write(add_one)
    assert sql(url, "SELECT total FROM counter") == [(11,)]


@pytest.mark.never_rerun
def test_atomic_tasks_that_conflict_across_nodes_commit_once(request, nodes, tmp_path):
    with closing(Bank(request, "cluster", tmp_path)) as bank:
        sql(bank.url, "ALTER TABLE ledger ADD id int INVISIBLE AUTO_INCREMENT PRIMARY KEY")  # clusters need one
        await_replication(nodes)
        for node in nodes:
            bank.start("-c", "2", port=port_of(node)).ready()
        results = [bank.transfer().delay() for _ in range(40)]
        assert [result.get(WAIT_S) for result in results] == [5] * 40
        assert bank.take_effects() == 40
        for worker in bank.workers:
            assert "is unavailable" not in worker.output()


def test_a_binary_log_of_statements_is_reported_as_a_setting_to_change(mysql_server, opened):
    session = {"init_command": "SET SESSION binlog_format = STATEMENT"}
    with pytest.raises(BrokerMisconfigured, match="binlog_format to ROW"):
        opened(mysql_server.new_database(), connect_args=session)
