"""A timeout is for a silent server. The time in which other greenlets block the process does not use it up."""

from __future__ import annotations

import json
import socket

import pytest

from support.databases import clean_url, new_url
from support.processes import run_python
from support.waiting import SCALE, limit_s

pytestmark = pytest.mark.slow

TIMEOUT_S = 1.0 * SCALE
SENDERS = 12

PROGRAM = """
import json, os, signal, sys, time
library, url, situation, timeout_s, count, server_pid = json.loads(sys.argv[1])
block = time.sleep
if library == "gevent":
    from gevent import monkey
    monkey.patch_all()
elif library == "eventlet":
    import eventlet
    eventlet.monkey_patch()
import threading
from celeriac import Celeriac
from celeriac.exceptions import BackendUnavailable, BrokerUnavailable

app = Celeriac(broker=url, backend="rpc://" if url.startswith("amqp") else url)
app.conf.broker_connection_timeout = timeout_s
if situation in ("line", "silent line"):
    from sqlalchemy import event
    from sqlalchemy.pool import Pool
    app.conf.broker_transport_options = {"pool_size": 1, "max_overflow": 0}
errors, waits_s = [], []

def send(number):
    return app.send_task("mail", retry=False, **({"queue": f"q{number}"} if situation == "new queues" else {}))

def read(number):
    return app.AsyncResult("unknown").state

def request(number):
    began_at = time.monotonic()
    try:
        is_read = situation == "reads" or (situation == "silence" and number % 2)
        read(number) if is_read else send(number)
    except (BackendUnavailable, BrokerUnavailable) as exc:
        errors.append(str(exc))
    waits_s.append(time.monotonic() - began_at)

def work(number):
    request(number)
    if situation in ("sends", "reads"):
        block(2 * timeout_s / count)
        request(number)

def hold_up():
    for _ in range(2):
        time.sleep(0.001)
        block(1.1 * timeout_s)

if situation == "no login":
    pass
elif situation == "connects":
    # The imports are done, but a forked process has no connection.
    send(0)
    if pid := os.fork():
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
else:
    send("first")
if situation in ("reads", "silence"):
    read(0)
if situation == "silence":
    os.kill(server_pid, signal.SIGSTOP)
if situation == "line":
    # Each request keeps the only connection for a while, and all together for three timeouts.
    event.listen(Pool, "checkout", lambda *_: time.sleep(3 * timeout_s / count))
if situation == "silent line":
    # A lock leaves the later sends without an answer, after the line has begun to move.
    from sqlalchemy import create_engine
    other = create_engine(url.replace("postgresql:", "postgresql+psycopg:").replace("mysql:", "mysql+pymysql:")).connect()
    is_postgres = other.dialect.name == "postgresql"
    checkouts = []

    @event.listens_for(Pool, "checkout")
    def lock_at_third_send(*_):
        checkouts.append(None)
        if len(checkouts) == 3:
            other.exec_driver_sql("LOCK celeriac.celeriac_message" if is_postgres else "LOCK TABLES celeriac_message WRITE")

threads = [threading.Thread(target=work, args=(number,)) for number in range(count)]
if situation in ("connects", "new queues"):
    threads.append(threading.Thread(target=hold_up))
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
print(json.dumps([errors, max(waits_s)]))
"""


def run(folder, library, url, situation, *, count=SENDERS, server_pid=0):
    """Return the errors of the requests, and the longest time that one has taken."""
    if library != "threads":
        pytest.importorskip(library)
    arguments = json.dumps([library, url, situation, TIMEOUT_S, count, server_pid])
    done = run_python(["-c", PROGRAM, arguments], cwd=folder, new_interpreter=True, timeout_s=limit_s(60))
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.fixture(params=["redis", "sqlite", "postgres", "mariadb", "rabbit"])
def url(request, tmp_path):
    if request.param in {"redis", "rabbit"}:
        return request.getfixturevalue(f"{request.param}_url")
    return new_url(request, request.param, tmp_path)


@pytest.mark.proof_variants("eventlet|sqlite|mariadb|postgres-(sends|new)|rabbit-(sends|new)")
@pytest.mark.parametrize("library", ["gevent", "eventlet"])
@pytest.mark.parametrize("situation", ["sends", "connects", "new queues"])
def test_sends_succeed_while_other_greenlets_block(url, situation, library, tmp_path):
    errors, _ = run(tmp_path, library, url, situation, count=SENDERS if situation == "sends" else 3)
    assert errors == []


def test_reads_from_redis_succeed_while_other_greenlets_block(redis_url, tmp_path):
    errors, _ = run(tmp_path, "gevent", redis_url, "reads")
    assert errors == []


@pytest.mark.proof_variants("eventlet")
@pytest.mark.parametrize("library", ["threads", "gevent", "eventlet"])
def test_a_silent_redis_raises_in_all_waiting_threads_within_one_timeout(make_redis, library, tmp_path):
    server = make_redis()
    errors, longest_s = run(tmp_path, library, server.url(), "silence", count=60, server_pid=server.pid)

    assert len(errors) == 60
    assert longest_s < limit_s(1.5 * TIMEOUT_S + 0.5)


@pytest.mark.proof_variants("eventlet|threads|mariadb")
@pytest.mark.parametrize("library", ["threads", "gevent", "eventlet"])
@pytest.mark.parametrize("database", ["postgres", "mariadb"])
def test_sends_wait_for_a_connection_while_the_database_answers_others(request, database, library, tmp_path):
    errors, longest_s = run(tmp_path, library, new_url(request, database, tmp_path), "line", count=30)

    assert errors == []
    assert longest_s > TIMEOUT_S


@pytest.mark.proof_variants("threads|mariadb")
@pytest.mark.parametrize("library", ["threads", "gevent"])
@pytest.mark.parametrize("database", ["postgres", "mariadb"])
def test_sends_that_wait_for_a_connection_raise_in_time_once_nobody_is_answered(request, database, library, tmp_path):
    errors, longest_s = run(tmp_path, library, clean_url(request, database, tmp_path), "silent line", count=60)

    assert len(errors) == 58
    assert longest_s < limit_s(2 * TIMEOUT_S + 1)


@pytest.mark.proof
@pytest.mark.parametrize("scheme", ["redis", "amqp", "postgresql", "mysql"])
def test_a_connect_to_a_silent_server_raises_in_time_under_gevent(scheme, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"{scheme}://user:secret@127.0.0.1:{silent.getsockname()[1]}/0"
        errors, longest_s = run(tmp_path, "gevent", url, "no login", count=4)

    assert len(errors) == 4
    assert longest_s < limit_s(2 * TIMEOUT_S + 1)
