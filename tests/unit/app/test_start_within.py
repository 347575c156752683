"""The option `start_within`: its values, and from when a wait counts."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

import pytest

from celeriac import Celeriac, Limit, durable
from celeriac.testing import Sandbox

HOUR_S = 3600
provider = Limit("provider", rate="10/s")


@pytest.fixture
def app() -> Iterator[Celeriac]:
    with Celeriac("late", broker="memory://", set_as_current=False) as made:
        yield made


def late_text(app: Celeriac) -> str:
    return "".join(each.text for each in app.operations.health.warnings(timeout_s=0) if each.kind == "late_task")


@pytest.mark.parametrize("value", ["1m 30s", 90, timedelta(seconds=90)])
def test_it_takes_any_duration(app, value):
    task = app.task(name="mail", start_within=value)(lambda: None)
    assert task._celeriac.policy.start_within_s == 90


@pytest.mark.parametrize("value", [0, "0s", -1, "soon", "", "30", True, float("nan"), float("inf"), [30]])
def test_a_bad_value_is_refused_at_the_definition(app, value):
    with pytest.raises(ValueError, match="task mail: start_within: "):
        app.task(name="mail", start_within=value)(lambda: None)


@pytest.mark.parametrize("way", ["countdown", "retry", "snooze", "sleep", "debounce"])
def test_a_wait_counts_from_when_the_call_is_due_and_goes_on_in_the_lane_of_its_limit(app, way):
    options = {"sleep": {"durable": True}, "debounce": {"debounce": HOUR_S}}.get(way, {})

    @app.task(name="mail", bind=True, fair_by="tenant", limits=[provider], start_within="30s", **options)
    def mail(self, tenant):
        if way == "retry":
            raise self.retry(countdown=HOUR_S)
        if way == "sleep":
            durable.sleep("night", HOUR_S)
        return self.snooze(HOUR_S) if way == "snooze" else None

    @app.task(name="refused", limits=[provider])
    def refused():
        provider.cooldown(3 * HOUR_S)

    with Sandbox(app) as sandbox:
        mail.apply_async(("acme",), countdown=HOUR_S if way == "countdown" else None)
        sandbox.advance(60)
        refused.delay()
        sandbox.advance(HOUR_S - 120)
        assert not late_text(app)

        sandbox.advance(60 + 20)
        assert not late_text(app)

        sandbox.advance(40)
        assert "start_within 30 s; tenant=acme; held back by the limit 'provider'" in late_text(app)
