"""A broker from another package is treated like a built-in one."""

import shutil
from contextlib import closing

import pytest

from celeriac import Celeriac
from celeriac._core.model.errors import BrokerMisconfigured
from support.paths import APPS
from support.waiting import WAIT_S
from support.workers import Site

pytestmark = pytest.mark.slow

JOBS = """
import os
from celeriac import Celeriac

app = Celeriac(state_backend=os.environ["STATE"])

@app.task
def add(x, y):
    return x + y
"""


@pytest.fixture(autouse=True)
def installed(tmp_path, monkeypatch):
    shutil.copy(APPS / "shop_broker.py", tmp_path)
    info = tmp_path / "shop-1.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Name: shop\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[celeriac.brokers]\nshop = shop_broker:ShopBroker\n")
    monkeypatch.syspath_prepend(tmp_path)


@pytest.mark.parametrize("scheme", ["shop", "shop_broker:ShopBroker"])
def test_a_simple_broker_runs_tasks_and_has_remote_control_through_the_state_store(scheme, tmp_path):
    (tmp_path / "jobs.py").write_text(JOBS)
    state = f"sqlite:///{tmp_path}/state.db"
    environment = {"STATE": state, "PYTHONPATH": str(tmp_path)}
    url = f"{scheme}://{tmp_path}/shop.db"
    with closing(Site(tmp_path, "jobs", url, f"sqlite:///{tmp_path}/results.db", environment=environment)) as site:
        site.app.conf.state_backend = state
        site.start_worker("-c", "1", "-n", "shop@host")
        assert site.send("add", 2, 3).get(WAIT_S) == 5
        assert site.app.control.ping(timeout=WAIT_S, limit=1) == [{"shop@host": {"ok": "pong"}}]


@pytest.mark.parametrize(
    ("url", "received"),
    [
        ("shop_broker.ShopBroker", "custom://"),
        ("shop_broker.ShopBroker://host/a", "custom://host/a"),
        ("shop_broker:ShopBroker+tcp://host", "tcp://host"),
        (["shop_broker.ShopBroker://a", "shop_broker.ShopBroker://b"], "custom://a;custom://b"),
        (["shop://a", "shop://b"], "shop://a;shop://b"),
    ],
)
def test_the_class_receives_a_plain_url_and_its_attributes_apply(url, received):
    app = Celeriac(broker=url, set_as_current=False)
    assert app._celeriac.make_broker().facts.store_id == received
    assert app._celeriac.worker_config().lease_s == 45


def test_a_subclass_of_a_built_in_broker_keeps_its_results():
    with Celeriac(broker="shop_broker.ShopMemory+memory://own", set_as_current=False) as app:
        assert app.send_task("t").state == "PENDING"
        assert type(app._celeriac.producer.broker()).__name__ == "ShopMemory"


@pytest.mark.parametrize(
    ("configured", "given", "text"),
    [
        ("shop_broker.Missing://user:secret@host", None, "cannot load shop_broker.Missing"),
        ("shop_broker.Depth://user:secret@host", None, "not a subclass of Broker"),
        ("memory://", "shop_broker.ShopBroker://user:secret@host", "only broker_url can name the class"),
    ],
)
def test_a_class_that_cannot_be_used_is_named(configured, given, text):
    app = Celeriac(broker=configured, set_as_current=False)
    with pytest.raises(BrokerMisconfigured, match=text) as caught:
        app.connection_for_write(given)
    assert "secret" not in f"{caught.value} {app.conf.humanize()}"
