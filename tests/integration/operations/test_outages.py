"""A bulk action that loses its server at any point reports that, and is completed by repeating it."""

from __future__ import annotations

from contextlib import closing
from itertools import count
from urllib.parse import urlsplit

import pytest

from celeriac import Celeriac
from celeriac.cli import main
from celeriac_conformance.proxy import FaultyProxy
from support.apps.deploy_jobs import make_app
from support.deploy import seed_failures, url_of
from support.memory_app import plain_environment

pytestmark = pytest.mark.slow

__all__ = ["plain_environment"]

ORDERS = 6


class Outage(FaultyProxy):
    """Refuses all connections from the moment that it cuts one."""

    def end(self, pair, *, hard):
        super().end(pair, hard=hard)
        if hard:
            self._unlisten()


def waiting(app: Celeriac) -> dict[str, int]:
    return {each.queue: each.ready for each in app.operations.queues.list(exact=True) if each.ready}


@pytest.mark.proof_variants("move")
@pytest.mark.parametrize("action", ["retry", "move", "delete"])
@pytest.mark.parametrize(
    ("store", "stride_bytes"),
    [("redis", 1500), *(pytest.param(*each, marks=pytest.mark.proof) for each in (("redis", 300), ("postgres", 7000)))],
)
def test_an_action_is_completed_after_an_outage(request, tmp_path, capsys, monkeypatch, store, stride_bytes, action):
    monkeypatch.setattr("celeriac.operations.waiting.actions.PAGE_SIZE", 4)
    monkeypatch.setattr("celeriac.operations.failed.actions.PAGE_SIZE", 4)
    monkeypatch.setattr("celeriac.operations.failed.actions._LOCK_S", 1.0)
    url = url_of(request, store, tmp_path)
    port = urlsplit(url).port
    command = {
        "retry": ["retry"],
        "move": ["queues", "move", "celery", "--to", "slow"],
        "delete": ["queues", "delete", "celery"],
    }[action] + ["--all", "--yes"]
    with make_app(str(tmp_path), broker_url=url) as app:
        for number in count():
            orders = range(number * ORDERS, (number + 1) * ORDERS)
            seed_failures(app, orders)
            if action != "retry":
                app.operations.failures.retry([f"order-{order}" for order in orders])
            proxy = Outage(("127.0.0.1", port)).start()
            try:
                proxy.cut_after(number * stride_bytes)
                with closing(make_app(str(tmp_path), broker_url=url.replace(f":{port}", f":{proxy.port}"))) as remote:
                    code = main(command, app=remote)
            finally:
                proxy.stop()
            assert (code in {0, 69}, "Traceback" in capsys.readouterr().err) == (True, False)
            assert main(command, app=app) == 0
            assert waiting(app) == {"retry": {"celery": ORDERS}, "move": {"slow": ORDERS}, "delete": {}}[action]
            states = {app.AsyncResult(f"order-{order}").state for order in orders}
            assert (states, app.operations.failures.groups().totals.count) == (
                {"REVOKED" if action == "delete" else "PENDING"},
                0,
            )
            for queue in waiting(app):
                app.operations.queues.purge(queue)
            if code == 0:
                break
    assert number > 2
