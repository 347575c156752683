"""What a starting worker says about stores that are not its broker."""

import pytest

from support.workers import Worker

pytestmark = pytest.mark.slow

APP = """
from celeriac import Celeriac

app = Celeriac("shop")
app.conf.{setting} = {url!r}


@app.task(durable=True)
def fulfil():
    pass
"""


@pytest.mark.parametrize("setting", ["result_backend", "state_backend"])
def test_a_store_that_may_evict_journals_is_named(tmp_path, make_redis, setting):
    server = make_redis({"appendonly": "yes", "maxmemory-policy": "allkeys-lru"})
    (tmp_path / "shop.py").write_text(APP.format(setting=setting, url=server.url()))
    worker = Worker(
        tmp_path, "-c", "1", "-Q", "celery", app="shop", environment={"CELERY_BROKER_URL": "sqlite:///q.db"}
    )
    try:
        (line,) = [line for line in worker.ready().output().splitlines() if "allkeys-lru" in line]
    finally:
        worker.kill_all()
    assert f"{setting.removesuffix('_backend')} store: " in line
    assert "journals of durable tasks" in line
