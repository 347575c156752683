"""A task sees the exchange and the routing key that its sender has used, on every broker and also in its retries."""

from __future__ import annotations

import pytest

from celeriac import Celeriac, Exchange, Queue
from celeriac.testing import start_worker
from support.waiting import SCALE

pytestmark = pytest.mark.slow


@pytest.fixture(params=["sqlite", "redis_url", "rabbit_url"])
def broker_url(request, tmp_path):
    return f"sqlite:///{tmp_path}/broker.db" if request.param == "sqlite" else request.getfixturevalue(request.param)


def test_a_task_and_its_retry_see_what_the_sender_has_used(broker_url, tmp_path):
    app = Celeriac(broker=broker_url, backend=f"sqlite:///{tmp_path}/results.db", set_as_current=False)
    app.conf.task_queues = [
        Queue("celery"),
        Queue("orders", Exchange("shop", "topic"), routing_key="order.#"),
        Queue("videos", Exchange("media"), routing_key="video"),
    ]

    @app.task(bind=True, name="routes")
    def routes(self, earlier=()):
        seen = [*earlier, "{exchange}/{routing_key}".format(**self.request.delivery_info)]
        if not earlier:
            raise self.retry((seen,), countdown=0)
        return seen

    calls = {
        "/videos": {"queue": "videos"},
        "media/video": {"exchange": "media", "routing_key": "video"},
        "shop/order.paid": {"queue": "orders", "routing_key": "order.paid"},
    }
    with app, start_worker(app):
        for expected, options in calls.items():
            assert routes.apply_async(**options).get(timeout=20 * SCALE) == [expected] * 2
