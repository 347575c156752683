"""A worker beside a backlog under a rate: it gives every tenant a turn, and goes on reading its permits."""

from __future__ import annotations

import time

import pytest

from celeriac import Celeriac, Limit
from celeriac.testing import start_worker
from celeriac.worker.node import loop
from support.databases import new_url
from support.waiting import eventually

pytestmark = pytest.mark.slow

TENANTS = 150


@pytest.fixture(params=["redis", "sqlite", "memory", "postgres", "mariadb", "mysql"])
def url(request, tmp_path):
    if request.param == "redis":
        return request.getfixturevalue("redis_url")
    return "memory://" if request.param == "memory" else new_url(request, request.param, tmp_path)


@pytest.mark.proof  # the conformance suite has the exact order
@pytest.mark.parametrize("names", [["mail"], ["mail", "text"]], ids=["one task", "two tasks"])
def test_every_tenant_has_a_turn_under_a_rate(url, names):
    starts = {name: [] for name in names}

    with Celeriac(broker=url, set_as_current=False) as app:
        for name in names:
            limits = [Limit(f"{name}-provider", rate="50/s")]

            @app.task(name=name, bind=True, fair_by="tenant", limits=limits, ignore_result=True, shared=False)
            def send(self, tenant):
                starts[self.name].append(tenant)

        for _ in range(6):
            for name in names:
                app.tasks[name].delay_many([(tenant,) for tenant in range(TENANTS)])

        # The calls that start while the backlog moves to the lanes of its limit may give some tenants a second turn.
        count = 2 * TENANTS
        with start_worker(app, perform_ping_check=False):
            eventually(lambda: all(len(tenants) >= count for tenants in starts.values()), 60)

    assert {name: len(set(tenants[:count])) for name, tenants in starts.items()} == dict.fromkeys(names, TENANTS)


def test_a_node_reads_its_permits_and_children_between_the_slow_claims_of_a_backlog(tmp_path, monkeypatch):
    request_counts = []
    """For each iteration of the node's loop, how often it has committed and claimed."""
    wait, advance = loop.Node._wait, loop.Node._advance_consumer

    def counted_wait(node, **options):
        request_counts.append(0)
        return wait(node, **options)

    def slow_advance(node):
        request_counts[-1] += 1
        time.sleep(0.01)
        return advance(node)

    monkeypatch.setattr(loop.Node, "_wait", counted_wait)
    monkeypatch.setattr(loop.Node, "_advance_consumer", slow_advance)
    starts = []

    with Celeriac(broker=f"sqlite:///{tmp_path}/tasks.db", set_as_current=False) as app:

        @app.task(fair_by="tenant", limits=[Limit("provider", rate="1/h")], ignore_result=True, shared=False)
        def mail(tenant):
            pass

        @app.task(fair_by="tenant", ignore_result=True, shared=False)
        def last(tenant):
            starts.append(tenant)

        # It starts once all calls before it have moved to the lane of their limit.
        mail.delay_many([("acme",)] * 40)
        last.delay("acme")
        with start_worker(app, perform_ping_check=False):
            eventually(lambda: starts)

    assert max(request_counts) == 1
