"""A real worker starts a task soon after its transaction's commit, whatever the sender is and whatever happens to it."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from typing import NamedTuple

import pytest
import sqlalchemy as sa

from celeriac.adapters.sql.wakeups import PROBE_EACH_S
from celeriac_conformance.proxy import FaultyProxy
from support.paths import APPS
from support.servers.ports import free_port
from support.servers.sql import sql
from support.waiting import WAIT_S, eventually, limit_s
from support.workers import Worker, lines

pytestmark = [pytest.mark.slow, pytest.mark.posix("it stops processes with signals")]

BOUND_S = PROBE_EACH_S + 0.5
ANNOUNCED_S = 0.4
LISTENERS = "SELECT client_port FROM pg_stat_activity WHERE query LIKE 'LISTEN%' AND datname = current_database()"


class Sender(NamedTuple):
    arguments: str
    """Those of Python."""
    needs: str = "sqlalchemy"
    library: str = "sqlalchemy"
    is_forked: bool = False
    is_pooled: bool = False


GUNICORN = "-m gunicorn --preload --timeout 0 --no-control-socket -b 127.0.0.1:{port} commit_site"
SENDERS = {
    "sqlalchemy": Sender("commit_site.py {port}"),
    "django": Sender("commit_site.py {port}", needs="django", library="django"),
    "gevent": Sender("-m gevent.monkey commit_site.py {port}", needs="gevent"),
    "pgbouncer": Sender("commit_site.py {port}", is_pooled=True),
    "gunicorn": Sender(GUNICORN, needs="gunicorn", library="django", is_forked=True),
    "gunicorn-gevent": Sender(f"{GUNICORN} -k gevent", needs="gunicorn", is_forked=True),
}


class Shop:
    """A worker, whose connections pass a proxy, and a web server for `commit_site`."""

    def __init__(self, request, folder, sender, stack):
        pytest.importorskip(sender.needs, reason=f"this sender needs {sender.needs}")
        server = request.getfixturevalue("postgres_server")
        self.folder = folder
        self.url = server.new_database()
        self.port = free_port()
        self.proxy = stack.enter_context(FaultyProxy(("127.0.0.1", server.port)))
        self._stack = stack
        shutil.copy(APPS / "commit_site.py", folder)

        def environment(port):
            url = sa.make_url(self.url).set(port=port).render_as_string()
            return {"SITE_URL": url, "SITE_LIBRARY": sender.library}

        worker = Worker(folder, "-c", "1", app="commit_site", environment=environment(self.proxy.port))
        stack.callback(worker.kill_all)
        worker.ready()
        eventually(lambda: sql(self.url, LISTENERS))

        port = request.getfixturevalue("pgbouncer_server").port if sender.is_pooled else server.port
        variables = os.environ | environment(port) | ({"SITE_SENDS_AT_IMPORT": "1"} if sender.is_forked else {})
        command = [sys.executable, *sender.arguments.format(port=self.port).split()]
        process = subprocess.Popen(command, cwd=folder, env=variables, start_new_session=True)
        stack.callback(process.wait)
        stack.callback(self._kill, process.pid)

    @staticmethod
    def _kill(group):
        with suppress(ProcessLookupError):
            os.killpg(group, signal.SIGKILL)

    def _connect(self):
        with suppress(ConnectionRefusedError):
            return self._stack.enter_context(closing(socket.create_connection(("127.0.0.1", self.port))))

    def wait_s(self, name, fault="none"):
        """Make a request, and return the time from its commit to the start of its task."""
        eventually(self._connect, WAIT_S).sendall(f"GET /{name}/{fault} HTTP/1.0\r\n\r\n".encode())
        (committing_at,) = eventually(lambda: lines(self.folder / f"committing-{name}"), WAIT_S)
        (started_at,) = eventually(lambda: lines(self.folder / f"started-{name}"), WAIT_S)
        return float(started_at) - float(committing_at)

    def lose_notifications(self):
        ((port,),) = sql(self.url, LISTENERS)
        (listener,) = (pair for pair in self.proxy.pairs if pair.to_server.sink.getsockname()[1] == port)
        listener.stall()


@pytest.fixture(params=SENDERS)
def shop(request, tmp_path):
    with ExitStack() as stack:
        yield Shop(request, tmp_path, SENDERS[request.param], stack)


@pytest.mark.proof_variants("sqlalchemy|pgbouncer|^gevent|gunicorn$")
def test_a_sender_announces_its_commits(shop, listen):
    notifications = listen(shop.url)
    for name in ("first", "second"):
        shop.wait_s(name)
        eventually(lambda: "queue celery" in notifications.received())


@pytest.mark.proof
def test_an_announced_task_does_not_wait_for_a_probe(shop):
    shop.wait_s("first")
    assert max(shop.wait_s(f"task{number}") for number in range(6)) < limit_s(ANNOUNCED_S)


@pytest.mark.proof
@pytest.mark.never_rerun
@pytest.mark.parametrize("fault", ["SIGKILL", "SIGSTOP", "lost-notification", "reconnection"])
def test_a_fault_delays_a_task_by_one_probe_at_most(shop, fault):
    shop.wait_s("first")
    if fault == "lost-notification":
        shop.lose_notifications()
    wait_s = shop.wait_s("second", fault)
    print(f"WAIT {wait_s:.2f}")
    assert wait_s < limit_s(BOUND_S)
