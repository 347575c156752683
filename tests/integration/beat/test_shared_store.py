"""Which apps in one state store share which state."""

from __future__ import annotations

import re
import shutil
import time
from contextlib import ExitStack
from datetime import datetime, timezone
from itertools import count, permutations

import pytest

from celeriac import Celeriac
from celeriac._core.limits.table import LimitTable, Override
from celeriac._core.model.errors import BackendUnavailable
from celeriac._core.model.marks.ticks import TICK_HEADER
from celeriac._core.model.stores.state_keys import KEY_FAMILIES
from celeriac._core.monitoring import scope_watch
from celeriac._core.monitoring.worker_registry import WorkerRecord, WorkerRegistry
from celeriac._features.equal_calls.unique import call_key
from celeriac.adapters.base import identity
from celeriac.beat import StoreScheduler
from celeriac.cli import main
from celeriac.operations.gateway.idempotency import KeyedCall
from celeriac.signals import after_task_publish
from support.clock import ManualClock
from support.waiting import eventually

pytestmark = pytest.mark.slow

MINUTE_S = 60


class Clock(ManualClock):
    @staticmethod
    def placed(options):
        return options


class World:
    """Apps of one code base on one clock, and the headers of what they have sent."""

    def __init__(self, request, stack):
        self._fixture = request.getfixturevalue
        self._stack = stack
        self._numbers = count(1)
        self.clock = Clock(int(time.time()))
        self.sent = []
        self.store = self.url()

    def url(self, kind="sqlite"):
        if kind == "sqlite":
            return f"sqlite:///{self._fixture('tmp_path')}/{next(self._numbers)}.db"
        if kind == "redis":
            return f"{self._fixture('redis_url').rpartition('/')[0]}/{next(self._numbers)}"
        if kind == "postgres":
            return self._fixture("postgres_server").new_database()
        vhost = self._fixture("rabbit_server").make_vhost()
        self._stack.callback(vhost.drop)
        return vhost.url()

    def app(self, broker, name="shop", **settings):
        app = Celeriac(name, broker=broker, backend=self.store, set_as_current=False, **settings)
        app._celeriac.times = self.clock
        app.task(name="plain", shared=False)(lambda: None)
        app.task(name="unique", unique_for=3600, shared=False)(lambda: None)
        app.task(name="debounced", debounce=60, shared=False)(lambda: None)
        app.conf.beat_schedule = {"invoice": {"task": "plain", "schedule": MINUTE_S, "overlap": "skip"}}
        return self._stack.enter_context(app)

    def published(self, headers, **_):
        self.sent.append(headers)

    def run(self, minutes, *apps):
        """Run a scheduler for each app, and return the headers of what they send."""
        self.sent = []
        schedulers = [StoreScheduler(app) for app in apps]
        for wait_s in (0, *[MINUTE_S] * minutes):
            self.clock.advance(wait_s)
            for scheduler in schedulers:
                scheduler.tick()
        for scheduler in schedulers:
            scheduler.close()
        return self.sent

    def shared(self, one, other):
        """Return the kinds of state that two apps share."""
        runs = list(self.run(2, one, other))
        assert len({run["id"] for run in runs}) == len(runs)
        assert len(runs) in {2, 4}
        one.schedules.add("stored", "plain", 3600)
        LimitTable(kv(one)).set_paused("plain", is_paused=True)
        LimitTable(kv(one)).change_override("provider", "ab", lambda _: Override(rate="1/s"))
        WorkerRegistry(kv(one)).write(WorkerRecord("worker", (), time.time()))
        KeyedCall(one.tasks["plain"], (), "caller", "key", 60).begin()
        one.tasks["debounced"].delay()
        history_key = "equal:" + call_key("debounce", None, other.tasks["debounced"], (), {})
        verdicts = {
            "runs": len(runs) == 2,
            "entries": "stored" in entry_names(other),
            "pauses": LimitTable(kv(other)).paused_tasks(),
            "limits": LimitTable(kv(other)).key_overrides("provider"),
            "workers": WorkerRegistry(kv(other)).read(),
            "idempotency": KeyedCall(other.tasks["plain"], (), "caller", "key", 60).begin() != "unsent",
            "debounce": any(kv(other).get_many([history_key])),
            "unique": one.tasks["unique"].delay().id == other.tasks["unique"].delay().id,
        }
        assert not without_family(kv(one).scan(""))
        return {kind for kind, is_shared in verdicts.items() if is_shared}


EVERYTHING = {"runs", "entries", "pauses", "limits", "workers", "idempotency", "debounce", "unique"}


@pytest.fixture
def world(request):
    with ExitStack() as stack:
        world = World(request, stack)
        after_task_publish.connect(world.published)
        stack.callback(after_task_publish.disconnect, world.published)
        yield world


def kv(app):
    return app._celeriac.state_store.open("test")


def entry_names(app):
    return {info.name for info in app.schedules.list()}


def without_family(keys):
    return [key for key in keys if not key.startswith(tuple(KEY_FAMILIES))]


def respelled(url):
    assert "127.0.0.1" in url
    return url.replace("127.0.0.1", "localhost")


@pytest.mark.one_store
@pytest.mark.parametrize(
    ("store", "brokers"),
    [
        ("sqlite", ("sqlite", "sqlite")),
        ("redis", ("redis", "redis")),
        ("redis", ("store", "redis")),
        ("redis", ("redis", "store")),
        ("postgres", ("store", "sqlite")),
        pytest.param("redis", ("rabbit", "rabbit"), marks=pytest.mark.proof),
    ],
    ids=str,
)
def test_apps_on_different_brokers_share_only_limits(world, store, brokers):
    world.store = world.url(store)
    apps = [world.app(world.store if kind == "store" else world.url(kind)) for kind in brokers]
    assert world.shared(*apps) == {"limits"}


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("kind", ["store", "redis", pytest.param("rabbit", marks=pytest.mark.proof)])
def test_one_broker_under_two_host_names_shares_everything(world, kind, order, is_first):
    world.store = world.url("redis")
    if not is_first:
        world.shared(world.app(world.url()), world.app(world.url()))
    url = world.store if kind == "store" else world.url(kind)
    apps = [world.app(url), world.app(respelled(url))]
    assert world.shared(*apps[::order]) == EVERYTHING


@pytest.mark.parametrize(
    ("is_one_broker", "one", "other", "shared"),
    [
        (True, {}, {"name": "billing"}, EVERYTHING - {"runs", "idempotency"}),
        (True, {}, {"task_default_queue": "billing"}, EVERYTHING - {"runs", "entries"}),
        (True, {"state_namespace": "north"}, {"state_namespace": "south"}, {"limits"}),
        (True, {"beat_namespace": "both"}, {"beat_namespace": "both", "name": "billing"}, EVERYTHING - {"idempotency"}),
        (False, {"state_namespace": "both"}, {"state_namespace": "both"}, EVERYTHING),
        (True, {}, {"beat_namespace": "celery"}, EVERYTHING - {"runs", "entries"}),
        (False, {"beat_namespace": "celery"}, {"beat_namespace": "celery"}, {"limits", "runs", "entries"}),
    ],
)
def test_names_and_settings(world, is_one_broker, one, other, shared):
    url = world.url()
    assert world.shared(world.app(url, **one), world.app(url if is_one_broker else world.url(), **other)) == shared


def test_a_replica_that_takes_over_has_the_state(world):
    primary = world.url()
    replica = world.url()
    with world.app(primary) as app:
        app.schedules.add("stored", "plain", 60)
    shutil.copy(primary.removeprefix("sqlite:///"), replica.removeprefix("sqlite:///"))
    assert "stored" in entry_names(world.app(replica))


def test_only_a_new_url_needs_the_broker(world, make_redis):
    server = make_redis()
    world.app(server.url()).schedules.add("stored", "plain", 60)
    server.kill()
    assert "stored" in entry_names(world.app(server.url()))
    with pytest.raises(BackendUnavailable, match=r"identity of the broker .*localhost"):
        entry_names(world.app(respelled(server.url())))


def test_no_family_of_keys_begins_with_another():
    assert not [(one, other) for one, other in permutations(KEY_FAMILIES, 2) if one.startswith(other)]


def test_a_worker_with_another_default_queue_has_the_schedulers_lock_against_overlaps(world):
    scheduler = world.app(world.store)
    (run,) = world.run(1, scheduler)
    kv(world.app(world.store, task_default_queue="other")).set(run[TICK_HEADER]["overlap_key"], b"a run", 60)
    assert kv(scheduler).get_many([run[TICK_HEADER]["overlap_key"]]) == [b"a run"]


def left_behind(app):
    return " ".join(each.text for each in app.operations.health.of_state())


LASTING = {
    "stored periodic tasks": (
        lambda app: app.schedules.add("stored", "plain", 60),
        lambda app: "stored" in entry_names(app),
        lambda app: app.schedules.remove("stored"),
    ),
    "pauses": (
        lambda app: app.operations.queues.pause_task("plain"),
        lambda app: bool(app.operations.queues.paused_tasks()),
        lambda app: app.operations.queues.resume_task("plain"),
    ),
}


@pytest.mark.parametrize("contents", LASTING)
@pytest.mark.parametrize("old_broker", ["own", "store"])
def test_a_new_broker_is_told_of_the_old_ones_state_until_a_namespace_decides(world, contents, old_broker):
    write, has, remove = LASTING[contents]
    old = world.app(world.store if old_broker == "store" else world.url())
    url = world.url()
    old.tasks["unique"].delay()
    assert not left_behind(world.app(url))
    write(old)
    assert not has(world.app(url))
    texts = {left_behind(world.app(url)) for _ in range(2)}
    (text,) = texts
    assert f"has {contents} of" in text
    replacement, site = (world.app(url, state_namespace=name) for name in re.findall(r"namespace to '(.*?)'", text))
    assert has(replacement)
    assert not has(site)
    assert not any(map(left_behind, (old, replacement, site)))
    remove(old)
    assert not left_behind(world.app(url))


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ({}, {"task_default_queue": "billing"}),
        ({"beat_namespace": "both"}, {"beat_namespace": "both"}),
        ({"state_namespace": "north"}, {}),
    ],
)
def test_periodic_tasks_that_are_declared_to_be_apart_or_shared_cause_no_warning(world, one, other):
    world.app(world.url(), **one).schedules.add("stored", "plain", 60)
    assert not left_behind(world.app(world.url(), **other))


@pytest.mark.parametrize("contents", LASTING)
@pytest.mark.parametrize("namespace", [None, "shop"])
@pytest.mark.parametrize("change", ["added", "replaced", "removed"])
def test_a_changed_result_backend_is_reported_until_state_backend_decides(world, contents, namespace, change):
    write, has, _ = LASTING[contents]
    broker = world.url()
    old_store = broker if change == "added" else world.url()
    new_store = broker if change == "removed" else world.url()

    def app_on(store, **settings):
        world.store = store
        return world.app(broker, state_namespace=namespace, **settings)

    assert not any(left_behind(app_on(store)) for store in (old_store, new_store))
    write(app_on(old_store))
    assert not has(app_on(new_store))
    assert "Set state_backend" in left_behind(app_on(new_store))
    app_on(new_store).schedules.add("another", "plain", 60)
    assert "Set state_backend" in left_behind(app_on(new_store))
    assert has(app_on(new_store, state_backend=old_store))
    assert not any(left_behind(app_on(new_store, state_backend=store)) for store in (old_store, new_store))
    assert not left_behind(app_on(old_store))


@pytest.mark.parametrize("change", ["emptied", "renamed", "migrated"])
def test_a_state_store_that_is_still_the_same_causes_no_warning(world, change):
    broker = world.url()
    world.store = old_store = world.url("redis")
    app = world.app(broker)
    app.schedules.add("stored", "plain", 60)
    if change == "emptied":
        kv(app).unscoped().delete_many(list(kv(app).scan("")))
    elif change == "renamed":
        world.store = respelled(old_store)
    else:
        world.store = world.url()
        assert main(["migrate", old_store, world.store], app=app) == 0
    assert not left_behind(world.app(broker))


@pytest.mark.parametrize("is_running", [False, True])
def test_the_state_survives_a_flush_of_the_broker_and_a_later_rename(world, make_redis, monkeypatch, is_running):
    monkeypatch.setattr(scope_watch, "CHECK_EACH_S", 0.05)
    server = make_redis()
    app = world.app(server.url())
    for write, _, _ in LASTING.values():
        write(app)
    with server.client() as client:
        if not is_running:
            client.flushall()
        with scope_watch.watching_scope(app._celeriac):
            if is_running:
                client.flushall()
                eventually(lambda: client.keys("*identity:lasting-*"))
    renamed = world.app(respelled(server.url()))
    assert all(has(renamed) for _, has, _ in LASTING.values())
    assert not left_behind(renamed)
    world.store = world.url()
    assert "Set state_backend" in left_behind(world.app(server.url()))


@pytest.mark.never_rerun
def test_processes_agree_again_after_the_store_was_emptied(world, monkeypatch):
    monkeypatch.setattr(identity, "RECHECK_S", 0.0)
    north = world.app(world.url())
    south = world.app(world.url())
    world.shared(north, south)
    kv(north).unscoped().delete_many(list(kv(north).scan("")))
    assert world.shared(world.app(south.conf.broker_url), south) == EVERYTHING
    assert "stored" not in entry_names(north)


@pytest.mark.parametrize(
    ("source", "destination", "options", "is_kept"),
    [
        ("broker", "new", [], True),
        ("broker", "new", ["-a"], True),
        ("broker", "store", [], True),
        ("store", "new", ["-a"], True),
        ("broker", "new", ["-a", "-Q", "mail"], False),
        ("broker", "new", ["--messages-only"], False),
    ],
)
def test_the_state_follows_a_broker_that_is_migrated(world, source, destination, options, is_kept):
    old = world.store if source == "store" else world.url()
    new = world.store if destination == "store" else world.url()
    app = world.app(old)
    app.schedules.add("stored", "plain", 60)
    assert main(["migrate", "-t", "0", *options, old, new], app=app) == 0
    assert ("stored" in entry_names(world.app(new))) == is_kept
    assert bool(left_behind(world.app(new))) != is_kept


@pytest.mark.parametrize(("options", "is_kept"), [([], True), (["-a"], False)])
def test_only_a_whole_move_replaces_the_identity_of_a_broker_that_was_tried(world, options, is_kept):
    old = world.app(world.url())
    old.schedules.add("stored", "plain", 60)
    new = world.url()
    assert left_behind(world.app(new))
    assert main(["migrate", "-t", "0", *options, old.conf.broker_url, new], app=old) == 0
    assert ("stored" in entry_names(world.app(new))) == is_kept
    assert bool(left_behind(world.app(new))) != is_kept


def test_a_migrated_state_store_keeps_its_sites_apart(world):
    south = world.url()
    world.app(south).schedules.add("south", "plain", 60)
    north = world.app(world.store)
    north.schedules.add("north", "plain", 60)
    world.store = world.url()
    assert main(["migrate", north.conf.broker_url, world.store], app=north) == 0
    assert entry_names(world.app(world.store)) == {"invoice", "north"}
    assert entry_names(world.app(south)) == {"invoice", "south"}


def test_a_state_store_is_not_migrated_under_the_workers_of_another_site(world, capsys):
    north = world.app(world.store)
    north.tasks["unique"].delay()
    WorkerRegistry(kv(world.app(world.url()))).write(WorkerRecord("south@host", (), time.time()))
    assert main(["migrate", world.store, world.url()], app=north) == 1
    assert "south@host" in capsys.readouterr().err


def test_the_state_store_and_then_the_broker_move_to_one_destination(world):
    app = world.app(world.url())
    app.schedules.add("stored", "plain", 60)
    sources = (world.store, app.conf.broker_url)
    world.store = world.url()
    assert [main(["migrate", source, world.store], app=app) for source in sources] == [0, 0]
    assert "stored" in entry_names(world.app(world.store))


@pytest.mark.parametrize("last_name", ["market", "shop"])
def test_a_renamed_app_continues_its_schedules(world, last_name):
    once = {"task": "plain", "schedule": datetime.fromtimestamp(world.clock.wall() + 1, timezone.utc)}
    world.app(world.store).schedules.add("stored", "plain", MINUTE_S)
    names = []
    for name in ("shop", "store", last_name):
        app = world.app(world.store, name)
        app.conf.beat_schedule = {"once": once, "slow": {"task": "plain", "schedule": 3 * MINUTE_S}}
        names += [run["periodic_task_name"] for run in world.run(2, app)]
    assert sorted(names) == ["once"] + ["slow"] * 2 + ["stored"] * 6


@pytest.mark.never_rerun
def test_differently_named_apps_have_their_own_locks_and_send_a_stored_entry_once(world):
    apps = [world.app(world.store, name) for name in ("shop", "billing")]
    apps[0].schedules.add("stored", "plain", MINUTE_S, overlap="skip")
    runs = world.run(1, *apps)
    assert sorted(run["periodic_task_name"] for run in runs) == ["invoice", "invoice", "stored"]
    assert len({run[TICK_HEADER]["overlap_key"] for run in runs}) == 3


def test_schedulers_stay_redundant_while_a_deploy_changes_an_entry(world):
    old = world.app(world.store)
    new = world.app(world.store)
    new.conf.beat_schedule = {"invoice": {"task": "plain", "schedule": 2 * MINUTE_S, "options": {"priority": 1}}}
    assert len(world.run(4, old, new)) == 4


def test_a_console_with_another_name_sees_triggers_and_pauses_the_runs(world):
    shop = world.app(world.store)
    console = world.app(world.store, "console")
    (run,) = world.run(1, shop)
    assert console.schedules.get("invoice").last_task_id == run["id"]
    console.schedules.trigger("invoice")
    assert world.sent[-1][TICK_HEADER]["overlap_key"] == run[TICK_HEADER]["overlap_key"]
    console.schedules.pause("invoice")
    assert not world.run(2, shop)


@pytest.mark.parametrize(("entries", "is_seen"), [([], True), (["invoice"], True), (["other"], False)])
def test_an_app_with_another_name_sees_the_scheduler_that_sends_its_entries(world, entries, is_seen):
    other = world.app(world.store, "other")
    other.conf.beat_schedule = {name: {"task": "plain", "schedule": MINUTE_S} for name in entries}
    assert not other.schedules.has_scheduler()
    StoreScheduler(world.app(world.store), lease_s=600).tick()
    assert other.schedules.has_scheduler() == is_seen


def test_the_pause_of_an_entry_follows_its_renaming_and_does_not_reach_a_similar_entry_of_another_app(world):
    shop = world.app(world.store)
    billing = world.app(world.store, "billing")
    entry = shop.conf.beat_schedule["invoice"]
    billing.conf.beat_schedule = {"reminder": entry}
    shop.schedules.pause("invoice")
    assert [run["periodic_task_name"] for run in world.run(1, billing)] == ["reminder"]
    shop.conf.beat_schedule = {"renamed": entry}
    assert not world.run(1, shop)


def test_an_app_catches_up_on_its_own_runs_although_another_has_sent_theirs(world):
    shop = world.app(world.store)
    billing = world.app(world.store, "billing")
    world.run(1, shop, billing)
    world.run(1, billing)
    assert len(world.run(0, shop)) == 1


def test_a_second_site_has_neither_the_progress_nor_the_pauses_of_the_first(world):
    once = {"task": "plain", "schedule": datetime.fromtimestamp(world.clock.wall() + 1, timezone.utc)}
    apps = [world.app(world.url()), world.app(world.url())]
    for app in apps:
        app.conf.beat_schedule = {**app.conf.beat_schedule, "once": once}
    assert len(world.run(1, apps[0])) == 2
    apps[0].schedules.pause("invoice")
    assert len(world.run(1, *apps)) == 2
