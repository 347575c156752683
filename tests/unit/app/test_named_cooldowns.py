"""`Limit.cooldown` in code that is not under the limit, which names the key as `acquire` does."""

from __future__ import annotations

import asyncio

import pytest

from celeriac import Celeriac, Limit, durable
from celeriac.exceptions import BackendUnavailable, NoEffectWarning
from celeriac.testing import Sandbox

DOMAIN = Limit("domain", rate="100/s", by="domain")
LIMITS = {
    "rate": (DOMAIN, {"domain": "7"}),
    "lock": (Limit("lock", max_concurrency=1, by="domain"), {"domain": 7}),
    "cost": (Limit("cost", rate="100/s", by="domain", cost="size"), {"domain": 7}),
    "two names": (Limit("pair", rate="100/s", by=("size", "domain")), {"domain": 7, "size": 1}),
    "field": (Limit("field", rate="100/s", by="order.domain"), {"order": {"domain": 7}}),
    "no key": (Limit("provider", rate="100/s"), {}),
}
OUTSIDE = {
    "blocking": lambda app, limit, key: limit.cooldown("60", **key),
    "awaited": lambda app, limit, key: asyncio.run(limit.acooldown(60, **key)),
    "other task": lambda app, limit, key: (
        app.task(name="hook", shared=False)(lambda: limit.cooldown(60, **key)).delay().get()
    ),
}


@pytest.fixture
def app():
    with Celeriac("cooldowns", broker="memory://", backend="memory://") as app:
        yield app


@pytest.fixture
def sandbox(app):
    with Sandbox(app) as sandbox:
        yield sandbox


def start_times(app, sandbox, limit):
    """Send a call for each of the domains 7 and 8, and return the seconds at which they start."""
    mail = app.task(name="mail", limits=[limit], shared=False)(lambda domain, size, order: sandbox.clock.monotonic())
    results = [mail.delay(domain, 1, {"domain": domain}) for domain in (7, 8)]
    return pytest.approx([result.get() for result in results], abs=1.1)


@pytest.mark.parametrize("way", OUTSIDE)
@pytest.mark.parametrize("kind", LIMITS)
def test_a_cooldown_holds_the_key_that_it_names(app, sandbox, kind, way):
    limit, key = LIMITS[kind]
    OUTSIDE[way](app, limit, key)
    assert start_times(app, sandbox, limit) == [60, 0 if key else 60]


def test_a_cooldown_finds_the_key_of_an_app_that_encrypts(app):
    app.conf.update(encryption_keys=["a" * 43 + "="], task_serializer="encrypted", accept_content=["encrypted"])
    with Sandbox(app) as sandbox:
        DOMAIN.cooldown(60, domain=7)
        assert start_times(app, sandbox, DOMAIN) == [60, 0]


def test_a_named_key_takes_the_place_of_that_of_the_running_call(app, sandbox):
    app.task(name="hook", limits=[DOMAIN], shared=False)(lambda domain: DOMAIN.cooldown(60, domain=7)).delay(8).get()
    assert start_times(app, sandbox, DOMAIN) == [60, 0]


def test_a_replay_does_not_repeat_a_cooldown(app, sandbox):
    @app.task(durable=True, shared=False)
    def hook():
        DOMAIN.cooldown(60, domain=7)
        durable.sleep("later", 50)

    hook.delay().get()
    assert start_times(app, sandbox, DOMAIN) == [60, 50]


def test_a_task_that_runs_eagerly_holds_nothing(app, sandbox):
    limit, _ = LIMITS["no key"]
    hook = app.task(name="hook", limits=[limit], shared=False)(lambda: limit.cooldown(60))
    hook()
    hook.apply(throw=True)

    app.conf.task_always_eager = True
    limit.cooldown(60)
    app.conf.task_always_eager = False
    assert start_times(app, sandbox, limit) == [0, 0]


@pytest.mark.parametrize(
    ("kind", "key", "expected"),
    [
        ("rate", {"domian": 7}, ", domain=..."),
        ("cost", {"domain": 7, "size": 1}, ", domain=..."),
        ("two names", {"domain": 7}, ", domain=..., size=..."),
        ("no key", {"domain": 7}, ""),
    ],
)
def test_the_keywords_must_be_those_of_by(sandbox, kind, key, expected):
    with pytest.raises(TypeError, match=rf"write cooldown\(duration{expected}\)"):
        LIMITS[kind][0].cooldown(60, **key)


def test_without_its_key_the_warning_says_how_to_name_it(sandbox):
    with pytest.warns(NoEffectWarning, match="pass the values of `by` as keywords"):
        DOMAIN.cooldown(60)


def test_an_outage_raises_outside_a_task(app, tmp_path):
    app.conf.state_backend = f"redis+socket://{tmp_path}/no-server.sock"
    with pytest.raises(BackendUnavailable):
        DOMAIN.cooldown(60, domain=7)
