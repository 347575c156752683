"""A weight for a key that no task can have gets a warning with the nearest key."""

from __future__ import annotations

import re
import warnings
from uuid import UUID

import pytest

from celeriac import Celeriac
from celeriac._core.limits.lanes import FAIR, keyed_lane
from celeriac.exceptions import NoEffectWarning
from celeriac.testing import Sandbox

ID = UUID("7f3a0c1e-9b2d-4c5e-8f60-a1b2c3d4e5f6")


def by_uuid(device: UUID | None) -> None: ...


def by_text(version: str) -> None: ...


@pytest.fixture
def app():
    with Celeriac("weights", broker="memory://", set_as_current=False) as app, Sandbox(app):
        app.task(name="export", fair_by="tenant", queue="exports", shared=False)(lambda tenant: None)
        app.task(name="ship", fair_by=("shop", "region"), shared=False)(lambda shop, region: None)
        app.task(name="bill", fair_by="order.customer", shared=False)(lambda order: None)
        app.task(by_uuid, fair_by="device", shared=False)
        app.task(by_text, fair_by="version", shared=False)
        yield app


@pytest.fixture
def queues(app):
    return app.operations.queues


def set_without_warning(queues, key, weight=3):
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        queues.set_weight(key, weight)


@pytest.mark.parametrize(
    ("key", "meant"),
    [
        ("tenant_id=acme", "tenant=acme"),
        ("TENANT=acme", "tenant=acme"),
        ("customer=a", "order.customer=a"),
        ("shop=a", "shop=a region=..."),
        ("shop=a,region=eu", "shop=a region=eu"),
        ("shop=a, region=eu", "shop=a region=eu"),
        ('shop="a, b" region==eu', 'shop="a, b" region=eu'),
        ("tenant=\u201cacme\u201d", "tenant=acme"),
        ("tenant=\u2018acme\u2019", "tenant=acme"),
        ("tenant==acme", "tenant=acme"),
        ("version==1.0", "version=1.0"),
        (f"device={str(ID).upper()}", f"device={ID}"),
        (f"device={ID.hex}", f"device={ID}"),
        ("tenant=7.0", "tenant=7"),
        ("tenant=True", "tenant=1"),
        ("tenant=False", "tenant=0"),
        ("tenant=None", keyed_lane(FAIR, {"tenant": None}, b"")),
    ],
)
def test_a_mistyped_key_gets_a_warning_with_the_nearest_key(queues, key, meant):
    with pytest.warns(NoEffectWarning, match=re.escape(f"did you mean {meant!r}?")):
        queues.set_weight(key, 3)

    assert queues.weights() == {key: 3}
    set_without_warning(queues, key, 1)
    set_without_warning(queues, meant)


@pytest.mark.parametrize(
    ("value", "key"),
    [
        (7.0, "tenant=7.0"),
        (True, "tenant=True"),
        (None, "tenant=None"),
        (ID, f"tenant={ID.hex}"),
        (ID, f"tenant={str(ID).upper()}"),
    ],
)
def test_the_nearest_key_is_that_of_the_calls_with_the_value(app, queues, value, key):
    app.tasks["export"].delay(value)

    queues.set_weight(queues.weight_warning(key).split("'")[-2], 3)
    assert [each.weight for each in queues.keys("exports")] == [3]


@pytest.mark.parametrize(
    "key",
    [
        "tenant=new",
        "region=eu shop=a",
        "tenant=007",
        "tenant=7.5",
        "tenant=YQ==",
        "tenant=a,b",
        "tenant=,",
        "tenant==",
        'tenant=""',
        'tenant="a, b"',
        'tenant="7.0"',
        "tenant='None'",
        f"tenant={ID.hex}",
        f"device={ID}",
        "version=1.0",
        "version=None",
        f"fair:tenant:{'0' * 32}",
    ],
)
def test_a_key_that_a_task_can_have_gets_no_warning(queues, key):
    set_without_warning(queues, key)


@pytest.mark.parametrize("value", ["7.0", "None", "a,"])
def test_a_text_under_which_calls_wait_gets_no_warning(app, queues, value):
    app.tasks["export"].delay(value)
    set_without_warning(queues, f"tenant={value}")


def test_a_program_without_the_tasks_gets_no_warning():
    with Celeriac("bare", broker="memory://", set_as_current=False) as app, Sandbox(app):
        app.task(name="plain", shared=False)(lambda tenant: None)
        set_without_warning(app.operations.queues, "tenant=7.0")


def test_the_note_says_that_no_call_waits_and_names_the_nearest_key(app, queues):
    app.tasks["export"].delay("acme")

    assert queues.weight_note("tenant=acme") == ""
    assert queues.weight_note("tenant=globex") == "no task waits under that key now"
    assert queues.weight_note("tenant=acmee").endswith("; did you mean 'tenant=acme'?")
    assert queues.weight_note(f"tenant={ID.hex}").endswith(f"; did you mean 'tenant={ID}'?")


@pytest.mark.parametrize("key", ["tenant==s3cr3t", "tenant=s3cr3t,", "tenant=s3cr3t region=eu"])
def test_no_text_shows_a_hidden_value(app, queues, key):
    app.conf.task_hidden_arguments = ["tenant"]

    assert "did you mean" in queues.weight_warning(key)
    assert "s3cr3t" not in queues.weight_warning(key) + queues.weight_note(key)
