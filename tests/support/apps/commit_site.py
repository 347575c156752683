"""A web application that sends one task in a transaction for each request, and can stop right after the commit.

``SITE_URL`` names the database, and ``SITE_LIBRARY`` is ``django`` or ``sqlalchemy``. Run as a program, it serves on the
port in its argument, with gevent if that has patched the process.
"""

import os
import signal
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy import orm

from celeriac import Celeriac

URL = sa.make_url(os.environ["SITE_URL"])
USES_DJANGO = os.environ["SITE_LIBRARY"] == "django"
END_OTHER_SESSIONS = (
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
    "WHERE datname = current_database() AND pid <> pg_backend_pid()"
)

if USES_DJANGO:
    import django
    from django.conf import settings
    from django.db import connection, transaction

    database = {"NAME": URL.database, "USER": URL.username, "HOST": URL.host, "PORT": URL.port}
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}})
    django.setup()
    app = Celeriac("site", broker="django://", broker_transport_options={"create_tables": True})
else:
    app = Celeriac("site", broker=os.environ["SITE_URL"])
    engine = sa.create_engine(
        URL.set(drivername="postgresql+psycopg"), poolclass=sa.NullPool, connect_args={"prepare_threshold": None}
    )


def note(event, name):
    with Path(f"{event}-{name}").open("a") as file:
        file.write(f"{time.time()}\n")


@app.task(name="start", ignore_result=True)
def start(name):
    note("started", name)


@contextmanager
def sending(name):
    """Send the task in a transaction that commits after the block, which gets a function that runs a statement in it."""
    if USES_DJANGO:
        with transaction.atomic():
            start.delay(name)
            yield connection.cursor().execute
        connection.close()
    else:
        with orm.Session(engine) as session, session.begin():
            start.apply_async((name,), transaction=session)
            yield session.connection().exec_driver_sql


def application(environ, start_response):
    _, name, fault = environ["PATH_INFO"].split("/")
    with sending(name) as execute:
        time.sleep(0.15)  # the first checks find the transaction open, and the next is some time away
        if fault == "reconnection":
            execute(END_OTHER_SESSIONS)
        note("committing", name)
    if fault in {"SIGKILL", "SIGSTOP"}:
        os.kill(os.getpid(), signal.Signals[fault])
    start_response("204 No Content", [])
    return []


if "SITE_SENDS_AT_IMPORT" in os.environ:  # the server then forks a process that has connections and threads
    with sending("import"):
        pass

if __name__ == "__main__":
    if "gevent.monkey" in sys.modules:
        from gevent.pywsgi import WSGIServer

        WSGIServer(("127.0.0.1", int(sys.argv[1])), application).serve_forever()
    else:
        from wsgiref.simple_server import make_server

        make_server("127.0.0.1", int(sys.argv[1]), application).serve_forever()
