"""What all tests share: the fixtures of servers, the profiles of Hypothesis, and the plugins."""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from celeriac import _state
from celeriac._core.system.interpreter import IS_PYPY, freeze_objects, set_gc_threshold
from celeriac._core.system.processes import CAN_FORK, FORK_IS_SAFE
from celeriac.adapters.memory import store as memory_store
from support.proof_size import IS_QUICK, quick_sample

# Fixtures; each makes its servers when a test first asks for one.
from support.servers.fixtures import (
    authority,
    cluster,
    last_cleanup,
    make_rabbit,
    make_redis,
    mariadb_server,
    mysql_server,
    pgbouncer_server,
    postgres_server,
    postgres_url,
    rabbit_of_stages,
    rabbit_server,
    rabbit_url,
    rabbit_vhost,
    redis_server,
    redis_url,
    sentinels,
)
from support.waiting import SCALE

pytest_plugins = ["support.cpu_report", "support.reruns", "support.tier_runs", "support.tiers", "support.untidy.plugin"]

__all__ = [
    "authority",
    "cluster",
    "last_cleanup",
    "make_rabbit",
    "make_redis",
    "mariadb_server",
    "mysql_server",
    "pgbouncer_server",
    "postgres_server",
    "postgres_url",
    "rabbit_of_stages",
    "rabbit_server",
    "rabbit_url",
    "rabbit_vhost",
    "redis_server",
    "redis_url",
    "sentinels",
]

# A shell starts `make test &` deaf to Ctrl-C, and the programs that tests interrupt would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)
# `nohup` does the same with SIGHUP. A handler that does nothing protects this process too, and is not inherited.
if hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda *_: None)

# Some workers accept pickle, and containers run the tests as root.
os.environ["C_FORCE_ROOT"] = "1"
# Keeping RabbitMQ's queues opens connections and moves messages at arbitrary times. See the fixture `kept_queues`.
os.environ["CELERIAC_AMQP_KEEP_QUEUES"] = "0"

# Before the first test helper that imports it: the suites that others may run are in there.
pytest.register_assert_rewrite(
    "celeriac_conformance", "support.doctor", "support.interrupts", "support.workers", "support.workflow_states"
)

# Deadlines of single examples measure the machine, not the code. The default draws the same examples each time, so
# that an unrelated change does not fail on an old fault; `make proof` draws new ones.
_COMMON = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow]}
settings.register_profile("default", max_examples=25, derandomize=True, **_COMMON)
settings.register_profile("proof", max_examples=2000, derandomize=False, **_COMMON)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "default"))
if settings().derandomize and hasattr(providers, "_get_local_constants"):
    # Hypothesis also draws the constants of the modules that are loaded, which depend on the tests that ran before.
    providers._get_local_constants = lambda: providers._local_constants

_GC_THRESHOLD = 20_000
"""Allocations between garbage collections. Python's default is 700 or 2,000."""


@pytest.fixture(scope="module", autouse=True)
def _isolate_module() -> Iterator[None]:
    """Leave nothing of a module's tests for those of the next, which may be any other."""
    default_app = _state.get_default_app()
    context_app = _state.get_context_app()
    variables = set(os.environ)
    yield

    # A command that runs in this process exports options such as -b, which would override the brokers of later apps.
    for name in set(os.environ) - variables:
        if name.startswith("CELERY_"):
            del os.environ[name]

    # An app that a wider fixture still needs opens its connections again at its next use.
    for app in list(_state._apps):
        app.close()
    _state.set_default(default_app)
    _state.set_context_app(context_app)

    # A memory store otherwise lives as long as its process, with its messages.
    for name in list(memory_store._stores):
        memory_store.discard_memory_store(name)

    # Finalizers may log or warn, which would fail whichever test is running then. Freezing keeps this collection short.
    gc.collect()
    freeze_objects()


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Scale the timeout of a whole test like all other timeouts."""
    if SCALE > 1 and config.getoption("timeout", None) is None:
        config.option.timeout = float(config.getini("timeout")) * SCALE


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Skip the tests that cannot run on this system, and take the sample of a quick proof."""
    for item in items:
        if sys.platform == "win32" and (posix := item.get_closest_marker("posix")):
            item.add_marker(pytest.mark.skip(reason=f"not on Windows: {posix.args[0]}"))
        if CAN_FORK and not FORK_IS_SAFE and (not_macos := item.get_closest_marker("not_macos")):
            item.add_marker(pytest.mark.skip(reason=f"not on macOS: {not_macos.args[0]}"))
        if IS_PYPY and (cpython := item.get_closest_marker("cpython")):
            item.add_marker(pytest.mark.skip(reason=f"not on PyPy: {cpython.args[0]}"))
    if IS_QUICK:
        sample = quick_sample(items)
        config.hook.pytest_deselected(items=[item for item in items if item not in sample])
        items[:] = [item for item in items if item in sample]


def pytest_collection() -> None:
    """Collect tests without garbage collections, which would find next to nothing."""
    gc.disable()


@pytest.hookimpl(tryfirst=True)
def pytest_pycollect_makeitem(collector: pytest.Collector, obj: object) -> list[pytest.Item] | None:
    """Do not build the thousands of tests in classes that would be deselected anyway."""
    options = collector.config.option
    leaves_out_proofs = options.tier is not None or options.markexpr == "not proof"
    if isinstance(obj, type) and leaves_out_proofs:
        marks = (mark for base in obj.__mro__ for mark in vars(base).get("pytestmark", ()))
        if any(mark.name == "proof" for mark in marks):
            return []
    return None


def pytest_collection_finish() -> None:
    """Keep the thousands of collected tests out of every later garbage collection, which would take a second each."""
    freeze_objects()
    set_gc_threshold(_GC_THRESHOLD)
    gc.enable()
