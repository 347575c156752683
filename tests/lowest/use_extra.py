"""Usage: python use_extra.py EXTRA

Imports and configures what needs that extra. A store is created but not opened, so no server is needed.
"""

import subprocess
import sys
import traceback
from datetime import datetime, timezone
from pathlib import Path
from threading import Event

from celeriac import Celeriac
from celeriac._settings.adapters import make_backend, make_broker
from celeriac.adapters.table import BACKENDS, BROKERS

# For the other stores, any host and name will do.
URLS = {
    "azureblockblob": "azureblockblob://AccountName=name;AccountKey=a2V5;BlobEndpoint=http://127.0.0.1:1/name",
    "azurestoragequeues": "azurestoragequeues://a2V5@http://127.0.0.1:1/name",
    "cosmosdbsql": "cosmosdbsql://:a2V5@127.0.0.1:1",
    "couchbase": "couchbase://user:password@127.0.0.1:1/name",
    "gcpubsub": "gcpubsub://projects/name",
    "ironcache": "ironcache://name:token@127.0.0.1:1",
    "ironmq": "ironmq://name:token@127.0.0.1:1",
    "slmq": "slmq://user:key@127.0.0.1:1/name",
}
SETTINGS = {
    "cassandra_servers": ["127.0.0.1"],
    "cassandra_keyspace": "name",
    "cassandra_table": "name",
    "s3_bucket": "name",
}


def create_stores(extra):
    """Create each broker and result store whose driver the extra installs. Return whether there is one."""
    roles = [("broker_url", BROKERS, make_broker), ("result_backend", BACKENDS, make_backend)]
    stores = [(setting, row, make) for setting, rows, make in roles for row in rows if row.extra == extra]
    for setting, row, make in stores:
        scheme = row.schemes[0]
        app = Celeriac()
        app.conf.update(SETTINGS)
        app.conf[setting] = URLS.get(scheme, f"{scheme}://127.0.0.1:1/name")
        make(app.conf)
    return bool(stores)


def run_task(**settings):
    """Send a task, and run it in this process."""
    from celeriac.testing import Sandbox

    app = Celeriac(broker="memory://")
    app.conf.update(settings)
    double = app.task(name="double")(lambda number: 2 * number)
    with Sandbox(app) as sandbox:
        result = double.delay(2)
        sandbox.drain()
        assert result.get() == 4


def run_worker(pool):
    """Run a task in a worker with this pool."""
    Path("jobs.py").write_text(
        "from celeriac import Celeriac\n"
        "app = Celeriac(broker='sqlite:///jobs.db')\n"
        "double = app.task(name='double')(lambda number: 2 * number)\n"
    )
    app = Celeriac(broker="sqlite:///jobs.db")
    result = app.send_task("double", (2,))
    with subprocess.Popen([sys.executable, "-m", "celeriac", "-A", "jobs", "worker", "-P", pool]) as worker:
        try:
            assert result.get(timeout=60) == 4
        finally:
            worker.terminate()


def use_auth():
    from cryptography.fernet import Fernet

    run_task(
        encryption_keys=[Fernet.generate_key().decode()],
        task_serializer="encrypted",
        accept_content=["encrypted", "json"],
    )


def use_autoreload():
    from celeriac.worker.autoreload import wait_for_change

    stopping = Event()
    stopping.set()
    assert not wait_for_change(".", since=0, stopping=stopping)


def use_opentelemetry():
    from celeriac.contrib.opentelemetry import instrument

    instrument()
    run_task()


def use_pydantic_ai():
    from pydantic_ai import Agent

    from celeriac.contrib.pydantic_ai import CeleriacDurability

    Agent("test", name="helper", capabilities=[CeleriacDurability()])


def use_pyramid():
    from pyramid.config import Configurator

    with Configurator() as config:
        config.include("celeriac.contrib.pyramid")


def use_pytest():
    import pytest

    Path("test_app.py").write_text("def test_app(celery_app):\n    assert celery_app.tasks\n")
    assert pytest.main(["test_app.py"]) == 0


def use_sentry():
    import sentry_sdk

    from celeriac.contrib.sentry import instrument

    sentry_sdk.init(dsn="")
    instrument()
    run_task()


def use_solar():
    from celeriac.schedules import solar

    solar("sunrise", 52.5, 13.4).is_due(datetime.now(timezone.utc))


def use_tblib():
    from celeriac.testing import Sandbox

    app = Celeriac(broker="memory://")
    app.conf.task_remote_tracebacks = True
    divide = app.task(name="divide")(lambda: 1 / 0)
    with Sandbox(app) as sandbox:
        result = divide.delay()
        sandbox.drain()
        frames = traceback.extract_tb(result.get(propagate=False).__traceback__)
        assert "<lambda>" in [frame.name for frame in frames]


def use_tornado():
    from tornado.web import Application

    from celeriac.contrib.tornado import TaskHandler

    Application([("/", TaskHandler)])


def use_tryton():
    from celeriac.contrib.tryton import init_app

    init_app(Celeriac(broker="memory://"), "shop")


USES = {
    "auth": use_auth,
    "autoreload": use_autoreload,
    "brotli": lambda: run_task(task_compression="brotli"),
    "eventlet": lambda: run_worker("eventlet"),
    "gevent": lambda: run_worker("gevent"),
    "opentelemetry": use_opentelemetry,
    "pydantic-ai": use_pydantic_ai,
    "pyramid": use_pyramid,
    "pytest": use_pytest,
    "sentry": use_sentry,
    "solar": use_solar,
    "tblib": use_tblib,
    "tornado": use_tornado,
    "tryton": use_tryton,
    "yaml": lambda: run_task(task_serializer="yaml", accept_content=["yaml", "json"]),
    "zstd": lambda: run_task(task_compression="zstd"),
}

if __name__ == "__main__":
    (extra,) = sys.argv[1:]
    if not create_stores(extra):
        USES[extra]()
