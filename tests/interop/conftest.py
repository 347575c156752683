"""Both packages on the same servers. What is missing is said; where nothing may be missing it is a failure."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import redis

from interop.stage import BOTH, OURS, REDIS, RPC, THEIRS, Client, MixedFleet
from interop.worlds import ALONE, SHARED, WORLDS, Servers, is_in_full_only, is_run_in
from support.paths import celery_python
from support.servers.rabbit import Rabbit, is_installed
from support.servers.redis import RedisServer

HERE = Path(__file__).parent


def _missing(item: pytest.Item) -> str:
    """What a test needs and does not find; empty when nothing."""
    if celery_python() is None:
        return "real Celery is not installed; run `make peers`"
    if shutil.which("redis-server") is None:
        return "redis-server is not installed; run `make servers`"
    if "rabbitmq" in item.name and not is_installed():
        return "rabbitmq-server is not installed; run `make servers`"
    return ""


def _is_of_one_side(item: pytest.Item) -> bool:
    """Whether sender and receiver are of one package: that is for the full form, since others test it, too."""
    callspec = getattr(item, "callspec", None)
    given = callspec.params.values() if callspec else ()
    sides = [side for value in given for side in (value if isinstance(value, tuple) else (value,))]
    return sides.count(OURS) == 2 or sides.count(THEIRS) == 2


def _repeats_with_own_workers(item: pytest.Item, world: str | None) -> bool:
    """Whether a test that starts workers of its own, which takes seconds, also runs on Redis. `make test-all` runs that one."""
    return world not in (None, REDIS) and "make_stage" in item.fixturenames and is_run_in(item, REDIS)


def pytest_configure(config: pytest.Config) -> None:
    """Make our marks known."""
    config.addinivalue_line("markers", "worlds(*names): the servers that a test of interop is run on")
    config.addinivalue_line(
        "markers", "proof_repeats: the variants with one package on both sides, or on a further world, are proofs"
    )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave out what a world is not for, and what cannot run, with the reason; nothing may be left out for that where
    all servers are required."""
    kept: list[pytest.Item] = []
    wanted = os.environ.get("INTEROP_WORLDS", ",".join(WORLDS)).split(",")
    for item in items:
        if HERE in item.path.parents:
            world = getattr(item, "callspec", None) and item.callspec.params.get("world")  # type: ignore[attr-defined]
            if world is not None and (world not in wanted or not is_run_in(item, world)):
                continue
            is_repeated = _repeats_with_own_workers(item, world) or (world == BOTH and is_run_in(item, RPC))
            is_repeated = is_repeated or _is_of_one_side(item)
            if is_in_full_only(item, world) or (is_repeated and item.get_closest_marker("proof_repeats")):
                item.add_marker(pytest.mark.proof)
            reason = _missing(item)
            if reason and os.environ.get("CELERIAC_REQUIRE_SERVERS") != "1":
                item.add_marker(pytest.mark.skip(reason=reason))
        kept.append(item)
    items[:] = kept


@pytest.fixture(scope="session")
def interop_redis(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RedisServer]:
    """A redis-server of these tests alone."""
    server = RedisServer(tmp_path_factory.mktemp("redis"))
    server.start()
    yield server
    server.kill()


@pytest.fixture(scope="session", params=WORLDS)
def world(request: pytest.FixtureRequest, interop_redis: RedisServer) -> Servers:
    """The servers that a test runs on, one after the other."""
    return Servers(request.param, lambda: interop_redis, lambda: request.getfixturevalue("rabbit_server"))


Fleets = tuple[dict[str, MixedFleet], ExitStack]


@pytest.fixture(scope="package")
def _fleets_on_redis(interop_redis: RedisServer) -> Iterator[Fleets]:
    with ExitStack() as stack:
        yield {}, stack


@pytest.fixture(scope="package")
def _fleets_on_rabbitmq(interop_redis: RedisServer, rabbit_server: Rabbit) -> Iterator[Fleets]:
    with ExitStack() as stack:
        yield {}, stack


@pytest.fixture(scope="package")
def fleet(request: pytest.FixtureRequest, world: Servers, tmp_path_factory: pytest.TempPathFactory) -> MixedFleet:
    """One worker of each side, each on a queue named as its side, for all tests that need no other.

    The fleet of a world lives from its first test to the last of this folder, but not longer than its servers: tests go from
    world to world file by file.
    """
    fleets: Fleets = request.getfixturevalue("_fleets_on_rabbitmq" if world.has_rabbit else "_fleets_on_redis")
    known, stack = fleets
    if world.name not in known:
        stage = MixedFleet(stack.enter_context(world.place(tmp_path_factory.mktemp("fleet"), {}, SHARED)))
        stack.callback(stage.close)
        sides = os.environ.get("INTEROP_SIDES", f"{OURS},{THEIRS}").split(",")
        for worker in [stage.start(side) for side in sides]:
            worker.ready()
        stage.await_subscribers(stage.client(sides[0], sides[0]))
        known[world.name] = stage
    return known[world.name]


@pytest.fixture
def make_stage(world: Servers, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Callable[..., MixedFleet]]:
    """Stages for a test alone: an empty place of their own, so that workers with other settings, of which one
    keeps house for all, are not met there."""
    has_delays = request.node.get_closest_marker("delays") is not None
    with ExitStack() as stack:

        def make(**settings: Any) -> MixedFleet:
            stage = MixedFleet(stack.enter_context(world.place(tmp_path, settings, ALONE, has_delays)))
            stack.callback(stage.close)
            return stage

        yield make


@pytest.fixture
def stored(interop_redis: RedisServer) -> Iterator[Any]:
    """The place on Redis of a test alone, as an outsider sees it."""
    with redis.Redis.from_url(interop_redis.url(ALONE)) as made:
        yield made


_WAYS = [(OURS, THEIRS), (THEIRS, OURS), (OURS, OURS), (THEIRS, THEIRS)]


@pytest.fixture(params=_WAYS, ids=lambda way: f"{way[0]}-to-{way[1]}")
def client(request: pytest.FixtureRequest, fleet: MixedFleet) -> Client:
    """All four ways: a client of either side, whose tasks a worker of either side runs."""
    return fleet.client(*request.param)


@pytest.fixture(params=[OURS, THEIRS])
def their_client(request: pytest.FixtureRequest, fleet: MixedFleet) -> Client:
    """A client of Celery, whose tasks a worker of either side runs."""
    return fleet.client(THEIRS, request.param)
