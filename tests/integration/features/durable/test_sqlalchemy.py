"""A worker refuses a SQLAlchemy session around steps, also if only the task's body imports SQLAlchemy."""

from contextlib import closing

import pytest

from celeriac import Celeriac
from support.waiting import WAIT_S
from support.workers import Site

pytestmark = pytest.mark.slow

SOURCE = """
from celeriac import Celeriac, durable

app = Celeriac("shop", broker={url!r}, backend={url!r})

@app.task(durable=True)
def order():
    from sqlalchemy import create_engine, orm, text

    with orm.sessionmaker(create_engine("sqlite://")).begin() as session:
        durable.step("invoice", lambda: session.execute(text("CREATE TABLE ledger (what text)")).close())
"""


def test_a_session_is_refused_from_the_first_run_on(tmp_path):
    url = f"sqlite:///{tmp_path}/broker.db"
    (tmp_path / "shop.py").write_text(SOURCE.format(url=url))
    with closing(Site(tmp_path, "shop")) as site, Celeriac(broker=url, backend=url, set_as_current=False) as app:
        site.start_worker("-c", "1", new_interpreter=True)
        for problem in ("left changes in", "called inside"):
            error = app.send_task("shop.order").get(timeout=WAIT_S, propagate=False)
            assert f"{problem} the transaction of a SQLAlchemy" in str(error)
