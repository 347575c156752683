"""A driver is imported only when its URL is used, and a missing one names its extra."""

import json
import subprocess
import sys

import pytest

from celeriac.adapters.table import BACKENDS, BROKERS

pytestmark = pytest.mark.slow

# The driver of Redis is optional.
_ROWS = [
    (role, row.schemes[0], row.extra)
    for role, rows in (("broker_url", BROKERS), ("result_backend", BACKENDS))
    for row in rows
    if row.extra and row.name != "redis"
]

_PROGRAM = """
import json, sys
from pathlib import Path

asked = []

class NoDrivers:
    def find_spec(self, name, path, target):
        top = name.partition(".")[0]  # the module copy looks for Jython's org
        if top not in {*sys.stdlib_module_names, "celeriac", "msgspec", "psutil", "typing_extensions", "org"} and top[0] != "_":
            asked.append(top)
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)

sys.meta_path.insert(0, NoDrivers())

from celeriac import Celeriac
from celeriac.adapters.registry import open_server
from celeriac.exceptions import ImproperlyConfigured
from celeriac._settings.adapters import make_backend, make_broker

assert Celeriac().send_task("add").state == "PENDING"
found = {"asked": list(asked)}
for role, scheme, extra in json.loads(sys.argv[1]):
    app = Celeriac()
    app.conf[role] = f"{scheme}://user:secret@host/name"
    try:
        store = (make_broker if role == "broker_url" else make_backend)(app.conf)
        if role == "result_backend" and extra == "amqp":  # eager calls create these without the driver
            store.open()
    except ImproperlyConfigured as exc:
        found[f"{role} {scheme}"] = str(exc)
for scheme in ("pyro", "zeromq"):
    try:
        open_server(f"{scheme}://127.0.0.1:1/name", Path(), any_name=False)
    except ImproperlyConfigured as exc:
        found[f"serve {scheme}"] = str(exc)
print(json.dumps(found))
"""


@pytest.fixture(scope="module")
def without_drivers(tmp_path_factory):
    command, folder = [sys.executable, "-c", _PROGRAM, json.dumps(_ROWS)], tmp_path_factory.mktemp("drivers")
    return json.loads(subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, check=True).stdout)


def test_an_app_on_sqlite_imports_no_driver(without_drivers):
    assert without_drivers["asked"] == []


_WITHOUT_PIKA = """
import sys

sys.modules["pika"] = None

from celeriac import Celeriac
from celeriac.backends.rpc import RpcBackend

for settings in ({"broker": "amqp://", "task_always_eager": True}, {"broker": "memory://"}):
    app = Celeriac(backend="rpc://", **settings)
    result = app.task(name="one")(lambda: 1).delay()
    print(result.state)
"""


def test_eager_calls_and_rpc_on_another_broker_need_no_pika(tmp_path):
    output = subprocess.check_output([sys.executable, "-c", _WITHOUT_PIKA], cwd=tmp_path, text=True)
    assert output.split() == ["SUCCESS", "PENDING"]


@pytest.mark.parametrize(
    ("role", "scheme", "extra"), [*_ROWS, ("serve", "pyro", "pyro"), ("serve", "zeromq", "zeromq")]
)
def test_a_missing_driver_names_the_extra(without_drivers, role, scheme, extra):
    message = without_drivers[f"{role} {scheme}"]
    assert f"[{'postgresql' if scheme == 'postgresql' else extra}]" in message.partition("pip install")[2]
    assert "No module named 'celeriac" not in message  # a wrong path of our own would get the same advice
    assert "secret" not in message
