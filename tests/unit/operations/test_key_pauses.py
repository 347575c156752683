"""A pause of a key that would stop nothing is refused before it is stored."""

from __future__ import annotations

import warnings

import pytest

from celeriac import Celeriac, Limit
from celeriac.exceptions import NoEffectWarning
from celeriac.operations import InvalidArgument
from celeriac.testing import Sandbox

DOMAIN = Limit("domain", rate="5/s", by="domain")


@pytest.fixture
def app():
    with Celeriac("pauses", broker="memory://", set_as_current=False) as app, Sandbox(app):
        yield app


@pytest.fixture
def queues(app):
    return app.operations.queues


def define(app, name="mail", **options):
    return app.task(name=name, shared=False, **options)(lambda tenant, campaign=1, domain="a", order=None: None)


@pytest.mark.parametrize(
    ("options", "key", "waits_by"),
    [
        ({"fair_by": "tenant", "limits": [DOMAIN]}, "domain=secret", "tenant"),
        ({"ordered_by": "tenant", "limits": [DOMAIN]}, "domain=secret", "tenant"),
        ({"fair_by": "tenant", "then_by": "campaign"}, "campaign=secret", "tenant"),
        ({"fair_by": "tenant", "then_by": "campaign"}, "tenant=secret campaign=1", "tenant"),
        ({"fair_by": "tenant", "then_by": "order.id"}, "order.id=secret", "tenant"),
        ({"fair_by": ("tenant", "campaign")}, "tenant=secret", "tenant and campaign"),
        ({"limits": [DOMAIN]}, "tenant=secret", "domain"),
    ],
)
def test_a_key_by_which_its_task_does_not_wait_is_refused_unless_forced(app, queues, options, key, waits_by):
    define(app, **options).delay("secret", "secret", "secret")

    with pytest.raises(InvalidArgument, match=f"the calls of mail wait by {waits_by}\\. .*force=True") as refusal:
        queues.pause("celery", key=key)
    assert "secret" not in str(refusal.value)
    assert queues.paused_keys("celery") == []

    assert queues.pause("celery", key=key, force=True) == ["mail"]
    assert queues.paused_keys("celery") == [key]


def test_a_task_of_another_queue_counts_only_if_its_calls_wait_here(app, queues):
    mail = define(app, fair_by="tenant", queue="mail")
    assert queues.pause("celery", key="domain=a") == []

    mail.apply_async(["acme"], queue="celery")
    with pytest.raises(InvalidArgument):
        queues.pause("celery", key="domain=b")


@pytest.mark.parametrize("queue", ["celery", "other"])
@pytest.mark.parametrize("options", [{"fair_by": "domain"}, {"ordered_by": "domain"}, {"limits": [DOMAIN]}])
def test_a_key_by_which_any_task_waits_is_paused(app, queues, options, queue):
    define(app, fair_by="tenant")
    define(app, "probe", queue=queue, **options)

    assert queues.pause("celery", key="domain=a") == ["mail"]


@pytest.mark.parametrize(
    "options",
    [{"fair_key": {"domain": "a"}}, {"order_key": {"domain": "a"}}, {"fair_key": {"domain": "a"}, "countdown": 60}],
)
def test_a_key_under_which_a_call_waits_is_paused(app, queues, options):
    define(app, fair_by="tenant")
    app.send_task("elsewhere", **options)

    assert queues.pause("celery", key="domain=a") == ["mail"]
    with pytest.raises(InvalidArgument):
        queues.pause("celery", key="domain=b")


def test_a_task_without_a_key_refuses_nothing_because_its_calls_may_bring_one(app, queues):
    define(app)
    assert queues.pause("celery", key="tenant=acme") == ["mail"]


def test_a_key_that_no_task_takes_and_the_name_of_a_lane_are_paused(app, queues):
    define(app, fair_by="tenant")
    keys = [f"fair:domain:{'0' * 32}", "region=eu"]

    assert [queues.pause("celery", key=key) for key in keys] == [[], []]
    assert queues.paused_keys("celery") == keys


@pytest.mark.parametrize("by", [(), "tenant"])
def test_a_pause_of_a_tenant_covers_the_lane_of_its_gate_before_that_has_a_call(by):
    with Celeriac("gates", broker="memory://", set_as_current=False) as app, Sandbox(app) as sandbox:
        mail = define(app, fair_by="tenant", limits=[Limit("provider", rate="1/s", by=by), DOMAIN])
        lanes = app._celeriac.producer.broker().lanes
        app.operations.queues.pause("celery", key="tenant=acme")
        paused = set(lanes.paused_lanes("celery"))
        app.operations.queues.resume("celery", key="tenant=acme")

        mail.delay_many(("acme", 1, f"d{number}") for number in range(20))
        sandbox.advance(1)

        (gate,) = lanes.largest_lanes("celery", 10)
        assert gate.name.startswith("limit:")
        assert gate.name in paused


def test_a_typo_in_a_name_is_paused_with_a_warning_unless_forced(app, queues):
    define(app, fair_by="tenant")
    with pytest.warns(NoEffectWarning, match="named 'tennant'.*did you mean 'tenant'") as caught:
        queues.pause("celery", key="tennant=a")
    assert caught[0].filename == __file__

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        queues.pause("celery", key="tennant=b", force=True)
        queues.pause("celery", key="tenant=c")
    assert set(queues.paused_keys("celery")) == {"tennant=a", "tennant=b", "tenant=c"}
