from __future__ import annotations

import os

import pytest

from celeriac import Celeriac
from celeriac._core.model.calls.policy import TaskPolicy
from celeriac._core.model.stores.failures import FailureLimits
from celeriac._core.system.processes import FORK_IS_SAFE
from celeriac.adapters.memory.backend import MemoryBackend
from celeriac.adapters.memory.broker import MemoryBroker
from celeriac.cli.commands.worker import ineffective_options
from celeriac.exceptions import BackendMisconfigured, ImproperlyConfigured, NoEffectWarning
from celeriac.worker.child.main import make_env
from celeriac.worker.config import WorkerApp, WorkerConfig, with_pools_of, with_unused_pools_on_demand


def make(**settings) -> Celeriac:
    return Celeriac("options", set_as_current=False, **{"broker": "memory://options", **settings})


def test_an_app_provides_what_workers_need():
    home: WorkerApp = make()
    assert isinstance(home._celeriac.make_broker(), MemoryBroker)
    assert isinstance(home._celeriac.make_backend(), MemoryBackend)
    assert "celeriac.no.such" not in home._celeriac.load_tasks()


def test_without_settings_and_options_the_safe_defaults_hold():
    config = make()._celeriac.worker_config()
    assert config.queues == ("celery",)
    assert [pool.name for pool in config.policy.pools] == ["prefork"]
    assert config.policy.pools[0].children >= 1
    assert config.policy.prefetch_multiplier is None
    assert (config.policy.task_unknown, config.policy.crash_limit) == ("park", 3)
    assert (config.lease_s, config.grace_s, config.start) == (6.0, 25.0, "fork" if FORK_IS_SAFE else "exec")
    assert (config.results.serializer, config.results.accept, config.results.expires_s) == ("json", ("json",), 86400)
    assert config.hostname.startswith("celery@")


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"queues": "mail,video", "exclude_queues": "vidoe"}, "'vidoe' has no effect: .* are mail, video"),
        ({"schedule_filename": "state"}, "no effect without -B"),
        ({"scheduler": "shop.Scheduler"}, "no effect without -B"),
    ],
)
def test_an_option_of_the_worker_that_changes_nothing_gets_a_warning(options, text):
    with pytest.warns(NoEffectWarning, match=text):
        make().Worker(**options)


def test_settings_become_options_and_options_win_over_settings():
    app = make(
        worker_concurrency=3,
        task_time_limit=60,
        task_soft_time_limit=50,
        worker_prefetch_multiplier=1,
        worker_max_tasks_per_child=10,
        worker_max_memory_per_child=1000,
        worker_shutdown_grace_s=0,
        task_unknown="fail",
        task_track_started=True,
        result_extended=True,
        task_body_bytes_max=99,
        task_queues=["a", "b"],
    )
    config = app._celeriac.worker_config()
    assert config.queues == ("a", "b")
    policy = config.policy
    assert (policy.pools[0].children, policy.time_limit_s, policy.soft_time_limit_s) == (3, 60, 50)
    assert (policy.prefetch_multiplier, policy.task_unknown) == (1, "fail")
    assert (config.tasks_per_child_max, config.memory_per_child_max_kib, config.grace_s) == (10, 1000, 0.0)
    assert (config.results.track_started, config.results.extended, config.results.body_bytes_max) == (True, True, 99)
    config = app._celeriac.worker_config(
        concurrency=5,
        queues="x, y",
        exclude_queues=["y"],
        time_limit=7,
        grace_s=1.5,
        hostname="me@here",
        loglevel="INFO",
    )
    assert (config.policy.pools[0].children, config.policy.time_limit_s, config.grace_s) == (5, 7, 1.5)
    assert (config.queues, config.hostname, config.loglevel) == (("x",), "me@here", "INFO")


@pytest.mark.parametrize("name", ["a\nb@c", "w\x1b[31m@h", "w\u2028@h", "w\udc80@h"])
def test_the_name_of_a_node_can_be_printed(name: str):
    with pytest.raises(ImproperlyConfigured, match=r"node name \(-n, --hostname\) 'w?a?.* cannot be printed"):
        make()._celeriac.worker_config(hostname=name)


@pytest.mark.parametrize(
    ("pools", "concurrency", "async_slots", "without"),
    [
        ("solo", 5, None, ["-c"]),
        ("solo", 1, None, []),
        ("solo", 5, 5, ["-c", "--async-slots"]),
        ("threads", 5, 5, ["--async-slots"]),
        ("prefork,threads", None, 5, ["--async-slots"]),
        ("asyncio", 5, 5, ["-c"]),
        ("asyncio", 5, None, []),
        ("asyncio", None, 5, []),
        ("prefork,asyncio", 5, 5, []),
        (None, 5, 5, []),
    ],
)
def test_options_without_effect_on_the_chosen_pools_are_reported(pools, concurrency, async_slots, without):
    config = make()._celeriac.worker_config(pool=pools, concurrency=concurrency, async_slots=async_slots)
    assert [option for option, _ in ineffective_options(config, concurrency, async_slots)] == without
    if pools is not None:
        in_settings = make(worker_pool=pools)._celeriac.worker_config(concurrency=concurrency, async_slots=async_slots)
        assert [option for option, _ in ineffective_options(in_settings, concurrency, async_slots)] == without


def shape(config: WorkerConfig) -> list[tuple[str, int, int]]:
    """(name, children, slots) of each pool."""
    return [(pool.name, pool.children, pool.slots) for pool in config.policy.pools]


def test_solo_has_one_slot():
    config = make(worker_pool="solo", worker_concurrency=8)._celeriac.worker_config()
    assert config.is_solo
    assert shape(config) == [("solo", 1, 1)]


@pytest.mark.parametrize(
    ("options", "pools"),
    [
        ({"pool": "prefork", "concurrency": 3}, [("prefork", 3, 1)]),
        ({"pool": "threads", "concurrency": 3}, [("threads", 1, 3)]),
        ({"pool": "asyncio"}, [("asyncio", 1, 100)]),
        ({"pool": "asyncio", "concurrency": 3}, [("asyncio", 1, 3)]),
        ({"pool": "asyncio", "concurrency": 3, "async_slots": 7}, [("asyncio", 1, 7)]),
        ({"pool": "prefork,asyncio", "concurrency": 3}, [("prefork", 3, 1), ("asyncio", 1, 100)]),
        (
            {"pool": "asyncio,threads", "concurrency": 3, "async_slots": 7},
            [("asyncio", 1, 7), ("threads", 1, 3)],
        ),
        ({"pool": "threads , processes,threads", "concurrency": 2}, [("threads", 1, 2), ("prefork", 2, 1)]),
        ({"pool": "celery.concurrency.thread:TaskPool", "concurrency": 2}, [("threads", 1, 2)]),
        ({"pool": "celery.concurrency.prefork.TaskPool", "concurrency": 2}, [("prefork", 2, 1)]),
        ({"pool": "SOLO"}, [("solo", 1, 1)]),
    ],
)
def test_pools_are_chosen_by_name_and_the_first_is_the_default(options: dict, pools: list):
    config = make()._celeriac.worker_config(**options)
    assert shape(config) == pools
    killing = {"prefork"} if FORK_IS_SAFE else {"prefork", "solo"}
    assert [pool.kills for pool in config.policy.pools] == [pool[0] in killing for pool in pools]
    assert not any(pool.on_demand for pool in config.policy.pools)
    settings = {"worker_pool": options["pool"], "worker_concurrency": options.get("concurrency")}
    if "async_slots" not in options:
        assert shape(make(**settings)._celeriac.worker_config()) == pools


def test_threads_without_a_number_are_one_per_core():
    assert shape(make()._celeriac.worker_config(pool="threads")) == [("threads", 1, os.cpu_count())]


def test_pools_that_tasks_need_are_added_unless_pools_are_configured():
    app = make(worker_concurrency=3, worker_async_slots=50)

    @app.task
    def plain() -> None: ...

    def policies() -> list[TaskPolicy]:
        return [task._celeriac.policy for task in app.tasks.values()]

    assert shape(with_pools_of(app._celeriac.worker_config(), policies())) == [("prefork", 3, 1)]

    @app.task
    async def coroutine() -> None: ...

    config = with_pools_of(app._celeriac.worker_config(), policies())
    assert shape(config) == [("prefork", 3, 1), ("asyncio", 1, 50)]
    assert [pool.on_demand for pool in config.policy.pools] == [False, True]

    @app.task(pool="threads")
    def on_thread() -> None: ...

    config = with_pools_of(app._celeriac.worker_config(), policies())
    assert shape(config) == [("prefork", 3, 1), ("asyncio", 1, 50), ("threads", 1, 3)]
    assert with_pools_of(config, policies()) == config
    for chosen in ("prefork", "prefork,asyncio"):
        config = app._celeriac.worker_config(pool=chosen)
        assert with_pools_of(config, policies()) == config
    app.conf.worker_pool = "prefork"
    assert shape(with_pools_of(app._celeriac.worker_config(), policies())) == [("prefork", 3, 1)]


@pytest.mark.parametrize(
    ("chosen", "requested", "started"),
    [
        (None, [], ["prefork"]),
        (None, [None], ["prefork"]),
        (None, [None, "asyncio"], ["prefork"]),
        (None, ["prefork", "asyncio"], ["prefork"]),
        (None, ["gevent", "asyncio"], ["prefork"]),
        (None, ["asyncio"], ["asyncio"]),
        (None, ["threads"], ["threads"]),
        (None, ["threads", "asyncio"], ["asyncio"]),
        ("prefork", ["asyncio"], ["prefork"]),
        ("prefork,asyncio", ["asyncio"], ["asyncio"]),
        ("prefork,asyncio", [None], ["prefork"]),
        ("prefork,asyncio", [None, "asyncio"], ["prefork", "asyncio"]),
    ],
    ids=str,
)
def test_only_pools_that_tasks_use_start_with_the_worker(chosen, requested, started):
    policies = [TaskPolicy("celery.map"), *(TaskPolicy(f"in {pool}", pool=pool) for pool in requested)]
    config = with_pools_of(make()._celeriac.worker_config(pool=chosen), policies)
    pools = with_unused_pools_on_demand(config, policies).policy.pools
    assert [pool.name for pool in pools if not pool.on_demand] == started


def test_the_pool_of_a_task_is_its_option_or_asyncio_for_a_coroutine():
    app = make()

    async def coroutine() -> None: ...

    def function() -> None: ...

    assert app.task(name="a")(function)._celeriac.policy.pool is None
    assert app.task(name="b")(coroutine)._celeriac.policy.pool == "asyncio"
    assert app.task(name="c", bind=True)(coroutine)._celeriac.policy.pool == "asyncio"
    for pool in ("prefork", "threads", "asyncio"):
        assert app.task(name=f"f {pool}", pool=pool)(function)._celeriac.policy.pool == pool
        assert app.task(name=f"c {pool}", pool=pool)(coroutine)._celeriac.policy.pool == pool


def test_an_invalid_pool_is_refused_when_the_task_is_defined():
    app = make()
    with pytest.raises(
        ValueError, match=r"task t: pool='thread' is not a valid task pool: did you mean 'threads'.*prefork"
    ):
        app.task(name="t", pool="thread")(lambda: None)
    with pytest.raises(
        ValueError, match="pool=3 is not a valid task pool: choose from 'prefork', 'threads', 'asyncio'"
    ):
        app.task(name="u", pool=3)(lambda: None)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"pool": "thread"}, "unknown pool 'thread'. Did you mean threads"),
        ({"pool": "my.pools:TaskPool"}, "'my.pools:TaskPool' cannot be imported"),
        ({"pool": ","}, "no pool was given"),
        ({"pool": "solo,threads"}, "use it alone"),
        ({"async_slots": 1_000_000}, "worker_async_slots 1000000: must be from 1 to 20000"),
        ({"concurrency": -1}, "worker_concurrency -1: must be from 1 to"),
        ({"queues": "a", "exclude_queues": "a"}, "no queue left"),
    ],
)
def test_an_option_that_cannot_be_is_refused(options: dict, words: str):
    with pytest.raises(ImproperlyConfigured, match=words):
        make()._celeriac.worker_config(**options)


def test_an_unknown_option_is_refused():
    with pytest.raises(TypeError, match="no option 'conurrency'"):
        make()._celeriac.worker_config(conurrency=1)


def test_without_creation_of_queues_a_worker_cannot_consume_undefined_ones():
    with pytest.raises(Exception, match="'b' is not in task_queues"):
        make(task_create_missing_queues=False, task_queues=["a"])._celeriac.worker_config(queues="b")


def test_a_backend_is_an_address_an_alias_a_dotted_class_or_a_class():
    path = "celeriac.adapters.memory.backend.MemoryBackend"
    for backend in ("memory://named", path, MemoryBackend):
        assert isinstance(make(backend=backend)._celeriac.make_backend(), MemoryBackend)
    aliased = make(backend="mine://named", override_backends={"mine": path})
    assert isinstance(aliased._celeriac.make_backend(), MemoryBackend)
    with pytest.raises(BackendMisconfigured, match=r"mine://.*memory://.* sqlite://"):
        make(backend="mine://named")._celeriac.make_backend()
    with pytest.raises(BackendMisconfigured, match=r"cannot load no\.such\.Class"):
        make(backend="mine://named", override_backends={"mine": "no.such.Class"})._celeriac.make_backend()


def test_the_backend_follows_the_broker_where_it_can():
    assert make()._celeriac.make_backend().facts.store_id == "memory://options"
    assert make(backend="disabled")._celeriac.make_backend() is None


def test_several_urls_are_refused_for_the_memory_broker():
    with pytest.raises(ImproperlyConfigured, match="several URLs"):
        make(broker="memory://a;memory://b")._celeriac.make_broker()
    assert make(broker=["memory://a"])._celeriac.make_broker().facts.store_id == "memory://a"


@pytest.mark.parametrize("given", [20, "20", "info", "INFO"])
def test_a_task_sees_the_log_level_as_a_number_however_it_was_given(app, given):
    env = make_env(app._celeriac.worker_config(loglevel=given), {}, lambda: False)
    assert env.run_environment.loglevel == 20


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("task_failure_expires_s", -1, "a number of seconds"),
        ("task_failure_count_max", "9", "write it without quotes"),
        ("task_failure_bytes_max", 0, "a whole number from 1"),
    ],
)
def test_an_invalid_limit_on_failures_is_named(app, name, value, expected):
    with pytest.raises(ImproperlyConfigured, match=f"setting {name}: .*{expected}"):
        app.conf[name] = value


def test_the_limits_on_failures_come_from_their_settings(app):
    assert app._celeriac.worker_config().results.failure_limits == FailureLimits()
    app.conf.update(task_failure_expires_s=None, task_failure_count_max=2, task_failure_bytes_max=3)
    assert app._celeriac.worker_config().results.failure_limits == FailureLimits(
        expires_s=None, count_max=2, bytes_max=3
    )


@pytest.mark.parametrize(
    ("settings", "options", "start"),
    [
        ({}, {}, "fork" if FORK_IS_SAFE else "exec"),
        ({"worker_pool_start_method": "spawn"}, {}, "exec"),
        ({"worker_pool_start_method": "spawn", "worker_start": "auto"}, {}, "auto"),
        ({"worker_start": "fork"}, {"pool_start_method": "spawn"}, "exec"),
    ],
)
def test_celerys_start_method_spawn_means_exec(settings, options, start):
    assert make(**settings)._celeriac.worker_config(**options).start == start
