"""The pytest plugin ``celery``: fixtures for programs that use Celeriac.

It lies beside the package, and imports that only when a test asks for one of these fixtures: pytest loads plugins of all
that is installed, at each start.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from celeriac import Celeriac
    from celeriac.contrib.testing.sandbox import Sandbox
    from celeriac.worker.embedded import EmbeddedWorker


def pytest_configure(config: pytest.Config) -> None:
    """Make the marker known."""
    config.addinivalue_line("markers", "celery(**settings): settings of the app that the fixture celery_app makes")


# ---------------------------------------------------------------- to be overridden


@pytest.fixture(scope="session")
def celery_config() -> Mapping[str, Any]:
    """Override it: settings of the apps of tests."""
    return {}


@pytest.fixture(scope="session")
def celery_parameters() -> Mapping[str, Any]:
    """Override it: further arguments of `Celeriac` for the apps of tests."""
    return {}


@pytest.fixture(scope="session")
def celery_worker_parameters() -> Mapping[str, Any]:
    """Override it: arguments of `start_worker`, such as ``{"queues": ("high", "low")}``."""
    return {}


@pytest.fixture(scope="session")
def celery_includes() -> Sequence[str]:
    """Override it: modules with tasks that a worker of a test imports."""
    return ()


@pytest.fixture(scope="session")
def celery_enable_logging() -> bool:
    """Override it to return True: workers log at the level they are given."""
    return False


@pytest.fixture(scope="session")
def celery_worker_pool() -> str:
    """Override it: the pool that a worker of a test is said to have. Its tasks run on threads of the test's process."""
    return "solo"


@pytest.fixture(scope="session")
def use_celery_app_trap() -> bool:
    """Override it to return True: what uses the current app fails, since an app should be passed on."""
    return False


@pytest.fixture(scope="session")
def celery_class_tasks() -> Sequence[type]:
    """Override it: classes of tasks to be registered in the apps of tests."""
    return []


# ---------------------------------------------------------------- apps


@contextmanager
def _app(
    config: Mapping[str, Any], parameters: Mapping[str, Any], enable_logging: bool, use_trap: bool
) -> Iterator[Celeriac]:
    from celeriac.contrib.testing.app import TestApp, setup_default_app

    app = TestApp(config=config, enable_logging=enable_logging, **parameters)
    try:
        with setup_default_app(app, use_trap=use_trap):
            yield app
    finally:
        app.close()


@pytest.fixture(scope="session")
def celery_session_app(
    celery_config: Mapping[str, Any],
    celery_parameters: Mapping[str, Any],
    celery_enable_logging: bool,
    use_celery_app_trap: bool,
) -> Iterator[Celeriac]:
    """One app for all tests that ask for it."""
    with _app(celery_config, celery_parameters, celery_enable_logging, use_celery_app_trap) as app:
        yield app


@pytest.fixture
def celery_app(
    request: pytest.FixtureRequest,
    celery_config: Mapping[str, Any],
    celery_parameters: Mapping[str, Any],
    celery_enable_logging: bool,
    use_celery_app_trap: bool,
) -> Iterator[Celeriac]:
    """An app for this test, with the settings of ``@pytest.mark.celery(...)``; the current one, but with the trap."""
    config = dict(celery_config)
    for marker in reversed(list(request.node.iter_markers("celery"))):
        config.update(marker.kwargs)
    with _app(config, celery_parameters, celery_enable_logging, use_celery_app_trap) as app:
        yield app


@pytest.fixture
def depends_on_current_app(celery_app: Celeriac) -> None:
    """For tests of code that uses the current app: it is that of the test, even with the trap."""
    celery_app.set_current()


# ---------------------------------------------------------------- workers


def _prepare(app: Celeriac, includes: Sequence[str], class_tasks: Sequence[type]) -> None:
    import importlib

    for module in includes:
        importlib.import_module(module)
    for task in class_tasks:
        app.register_task(task())


def _worker(app: Celeriac, pool: str, parameters: Mapping[str, Any]) -> AbstractContextManager[EmbeddedWorker | None]:
    """None with the variable NO_WORKER, for suites whose workers are started outside."""
    from celeriac.contrib.testing.worker import start_worker

    return nullcontext() if os.environ.get("NO_WORKER") else start_worker(app, pool=pool, **parameters)


@pytest.fixture(scope="session")
def celery_session_worker(
    celery_session_app: Celeriac,
    celery_includes: Sequence[str],
    celery_class_tasks: Sequence[type],
    celery_worker_pool: str,
    celery_worker_parameters: Mapping[str, Any],
) -> Iterator[EmbeddedWorker | None]:
    """A worker of `celery_session_app` for all tests that ask for it."""
    _prepare(celery_session_app, celery_includes, celery_class_tasks)
    with _worker(celery_session_app, celery_worker_pool, celery_worker_parameters) as worker:
        yield worker


@pytest.fixture
def celery_worker(
    celery_app: Celeriac,
    celery_includes: Sequence[str],
    celery_worker_pool: str,
    celery_worker_parameters: Mapping[str, Any],
) -> Iterator[EmbeddedWorker | None]:
    """A worker of `celery_app` for this test, on threads of its process."""
    _prepare(celery_app, celery_includes, ())
    with _worker(celery_app, celery_worker_pool, celery_worker_parameters) as worker:
        yield worker


# ---------------------------------------------------------------- the sandbox


@pytest.fixture
def celery_sandbox_app(request: pytest.FixtureRequest) -> Celeriac:
    """Override it to return your own app: the one that `celery_sandbox` runs. Else it is `celery_app`."""
    app: Celeriac = request.getfixturevalue("celery_app")
    return app


@pytest.fixture
def celery_sandbox(celery_sandbox_app: Celeriac, celery_includes: Sequence[str]) -> Iterator[Sandbox]:
    """The app in a sandbox: its tasks run in this test, when and as the test says."""
    from celeriac.contrib.testing.sandbox import Sandbox

    with ExitStack() as stack:
        sandbox = stack.enter_context(Sandbox(celery_sandbox_app))
        _prepare(celery_sandbox_app, celery_includes, ())
        yield sandbox
