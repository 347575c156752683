"""The transport option ``queue_order_strategy``."""

from collections import Counter
from contextlib import closing

import pytest

from celeriac import Celeriac
from celeriac._core.model.errors import BrokerMisconfigured
from celeriac._settings.ineffective import find_ineffective_options
from support.waiting import eventually
from support.workers import Site

pytestmark = pytest.mark.slow

JOBS = """
from celeriac import Celeriac

app = Celeriac(broker_transport_options={"queue_order_strategy": "STRATEGY"})

@app.task
def note(queue):
    with open("order", "a") as file:
        print(queue, file=file)
"""


def app_with(url, strategy):
    return Celeriac(broker=url, broker_transport_options={"queue_order_strategy": strategy}, set_as_current=False)


@pytest.mark.one_store
@pytest.mark.parametrize("store", ["sqlite", "redis", "postgres"])
@pytest.mark.parametrize(("strategy", "order"), [("priority", "bca"), ("sorted", "abc")])
def test_a_worker_empties_its_queues_in_order(store, strategy, order, request, tmp_path):
    url = "" if store == "sqlite" else request.getfixturevalue(f"{store}_url")
    (tmp_path / "jobs.py").write_text(JOBS.replace("STRATEGY", strategy))
    expected = sorted(order * 6, key=order.index)
    with closing(Site(tmp_path, broker=url)) as site:

        def send_backlog():
            with site.app.batch():
                for queue in reversed(expected):
                    site.send("note", queue, queue=queue)

        send_backlog()
        worker = site.start_worker("-c", "1", "-Q", "b,c,a")
        eventually(lambda: worker.output().count("succeeded") == len(expected))
        assert site.lines("order") == expected
        assert "no effect" not in worker.output()
        if store == "redis":  # where an idle worker claims in another way
            send_backlog()
            eventually(lambda: len(site.lines("order")) == 2 * len(expected))
            assert site.lines("order") == 2 * expected


@pytest.mark.parametrize("store", ["sqlite", "redis", "postgres"])
def test_queues_get_equal_shares_when_large_and_small_claims_alternate(store, request, tmp_path):
    url = f"sqlite:///{tmp_path}/queues.db" if store == "sqlite" else request.getfixturevalue(f"{store}_url")
    with app_with(url, "round_robin") as app:
        with app.batch():
            for queue in "ab" * 20:
                app.send_task("t", queue=queue)
        broker = app._celeriac.producer.broker()

        def serve(*limits):
            return "".join(delivery.message.queue for limit in limits for delivery in broker.take(["a", "b"], limit, 0))

        assert Counter(serve(8, 1, 8, 1)) == {"a": 9, "b": 9}
        assert serve(8, 1, 1, 1, 1) == "bbbbbbbb" + "abab", "a batch of short tasks costs no later turns"


def test_on_redis_a_priority_counts_before_the_queue(redis_url):
    with app_with(redis_url, "priority") as app:
        app.send_task("t", queue="first", priority="low")
        app.send_task("t", queue="second", priority="high")
        (delivery,) = app._celeriac.producer.broker().take(["first", "second"], 1, 0)
        assert delivery.message.queue == "second"


def test_on_redis_urgent_tasks_of_one_queue_do_not_skew_the_turns_of_the_others(redis_url):
    with app_with(redis_url, "round_robin") as app:
        for queue in "bc" * 4:
            app.send_task("t", queue=queue)
        broker = app._celeriac.producer.broker()
        served = ""
        for _ in range(4):
            app.send_task("t", queue="a", priority="high")
            for _ in range(2):
                served += broker.take(["a", "b", "c"], 1, 0)[0].message.queue
        assert served == "abacabac"


@pytest.mark.parametrize("url", ["amqp://", "filesystem://", "zeromq://host:1", "theirs://"])
def test_other_brokers_report_the_option(url):
    ((what, advice),) = find_ineffective_options(app_with(url, "priority").conf)
    assert what == "queue_order_strategy in broker_transport_options"
    assert "separate worker" in advice


def test_an_unknown_strategy_is_refused():
    with pytest.raises(BrokerMisconfigured, match="use one of round_robin, priority, sorted"):
        app_with("memory://", "priorty")._celeriac.make_broker()
