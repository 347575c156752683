"""Internal tasks on a worker with several pools."""

import re
from contextlib import closing

import httpx
import pytest
import sqlalchemy as sa

from support.doctor import write
from support.waiting import WAIT_S, eventually
from support.workers import Site

pytestmark = pytest.mark.slow

CODE = """
    import time
    from pathlib import Path
    from celeriac import Celeriac, durable, group

    app = Celeriac("jobs")

    @app.task
    def occupy():
        Path("busy").touch()
        while Path("busy").exists():
            time.sleep(0.05)

    @app.task(autoretry_for=[OSError])
    async def invert(number):
        return 1 / number

    @app.task(bind=True)
    async def spread(self, as_map):
        return self.replace(invert.map([1, 2]) if as_map else group(invert.s(1), invert.s(2)))

    @app.task(durable=True)
    async def agent():
        error = await durable.acall("error", invert.s(0), propagate=False)
        calls = [invert.s(1), group(invert.s(1), invert.s(2))]
        return [type(error).__name__] + [await durable.acall("value", call) for call in calls]

    @app.task(durable=True)
    async def approval():
        return await durable.await_for("go")

    @app.task(durable=True, pool="threads")
    def threaded():
        return durable.call("agent", agent.s())
"""


def test_internal_tasks_need_no_slot_of_another_pool(tmp_path):
    write(tmp_path, jobs=CODE)
    with closing(Site(tmp_path, "jobs", f"sqlite:///{tmp_path}/celeriac.db")) as site:
        site.start_worker("-c", "1")
        site.send("occupy")
        eventually((tmp_path / "busy").exists)
        assert site.send("threaded").get(timeout=WAIT_S) == ["ZeroDivisionError", 1, [1, 0.5]]
        for as_map in (False, True):
            assert site.send("spread", as_map).get(timeout=WAIT_S) == [1, 0.5]
        (tmp_path / "busy").unlink()


@pytest.mark.proof
def test_an_event_from_a_transaction_needs_no_other_pool_and_leaves_no_timer_in_the_metrics(tmp_path, postgres_url):
    write(tmp_path, jobs=CODE)
    with closing(Site(tmp_path, "jobs", postgres_url)) as site:
        worker = site.start_worker("-c", "1", "--http-port", "0")
        address = re.search(r"metrics at (http://[\d.:]+)", worker.output())[1]

        def has_timers(count):
            metrics = httpx.get(f"{address}/metrics", trust_env=False, timeout=WAIT_S).text
            return f'celeriac_queue_messages{{queue="celery",state="timers"}} {count}.0' in metrics

        site.send("occupy")
        eventually((tmp_path / "busy").exists)
        result = site.send("approval")
        eventually(lambda: has_timers(1))
        url = sa.make_url(postgres_url).set(drivername="postgresql+psycopg")
        with sa.create_engine(url, poolclass=sa.NullPool).begin() as connection:
            result.notify("go", "yes", transaction=connection)
        assert result.get(timeout=WAIT_S) == "yes"
        eventually(lambda: has_timers(0))
        (tmp_path / "busy").unlink()
