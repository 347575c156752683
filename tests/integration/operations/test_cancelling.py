"""The cancellation of the waiting tasks that match reaches every page of a queue, also while it makes them due."""

from __future__ import annotations

import pytest

from celeriac.operations import WaitingFilter
from celeriac.operations.waiting import cancelling
from support.apps.order_jobs import make_app
from support.deploy import url_of

pytestmark = [pytest.mark.slow, pytest.mark.one_store]


@pytest.mark.parametrize("state", ["ready", "delayed", None])
@pytest.mark.parametrize("store", ["sqlite", "redis", "postgres"])
def test_each_task_of_a_tenant_is_cancelled_once(request, tmp_path, monkeypatch, store, state):
    monkeypatch.setattr(cancelling, "PAGE_SIZE", 4)
    url = url_of(request, store, tmp_path)
    options = {} if state == "ready" else {"countdown": 3600}

    with make_app(broker=url, backend=url) as app:
        mail = app.tasks["shop.mail"]
        tenants = ["acme", "acme", "globex"] * 5
        steps = [(mail.si(tenant, 0).set(**options) | mail.si(tenant, 1)).delay().parent for tenant in tenants]
        action = app.operations.queues.cancelling("celery", WaitingFilter(state=state, search="tenant=acme"))

        plan = action.preview()
        assert (plan.count, action.run(plan).count, action.preview().count) == (10, 10, 0)
        assert [step.state == "REVOKED" for step in steps] == [tenant == "acme" for tenant in tenants]
