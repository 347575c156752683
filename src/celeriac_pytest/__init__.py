"""The ``celeriac`` pytest plugin: fixtures for applications that use Celeriac.

pytest loads every installed plugin at startup, also in projects that do not use it, and before coverage is measured.
The test tools of `celeriac` load the whole client. This module is therefore outside that package and only
declares the fixtures; each imports its implementation from `celeriac.testing` when a test requests it.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from celeriac import Celeriac
    from celeriac.testing import Sandbox
    from celeriac.testing.forked_worker import ForkedWorker
    from celeriac.worker.embedded import EmbeddedWorker


def _exempt_from_rewriting() -> None:
    """Let Celeriac be loaded from its bytecode.

    pytest rewrites the assertions in every package of a plugin's distribution, which takes seconds. It has no public
    way to exempt a package: even a module that opts out in its docstring is parsed and compiled again.
    """
    for finder in sys.meta_path:
        getattr(finder, "_must_rewrite", set[str]()).discard("celeriac")


_exempt_from_rewriting()  # now, because other plugins and conftest.py may import the app


def pytest_configure(config: pytest.Config) -> None:
    """Register the ``celery`` marker."""
    config.addinivalue_line("markers", "celery(**settings): settings of the app that the fixture celery_app makes")


# ---------------------------------------------------------------- fixtures to override


@pytest.fixture(scope="session")
def celery_config() -> Mapping[str, Any]:
    """Return the settings of the test apps. Override this fixture to change them."""
    return {}


@pytest.fixture(scope="session")
def celery_parameters() -> Mapping[str, Any]:
    """Return additional `Celeriac` arguments for the test apps. Override this fixture to set them."""
    return {}


@pytest.fixture(scope="session")
def celery_worker_parameters() -> Mapping[str, Any]:
    """Return arguments for `start_worker`. Override this fixture, e.g. with ``{"queues": ("high", "low")}``."""
    return {}


@pytest.fixture(scope="session")
def celery_includes() -> Sequence[str]:
    """Return the task modules that a test worker imports. Override this fixture to list them."""
    return ()


@pytest.fixture(scope="session")
def celery_enable_logging() -> bool:
    """Return whether test workers apply their log level. Override this fixture to return True."""
    return False


@pytest.fixture(scope="session")
def celery_worker_pool() -> str:
    """Return the test worker's pool name. See `celeriac.testing.start_worker`."""
    return "solo"


@pytest.fixture(scope="session")
def use_celery_app_trap() -> bool:
    """Return whether using the current app raises an error. Override this fixture to return True."""
    return False


@pytest.fixture(scope="session")
def celery_class_tasks() -> Sequence[type]:
    """Return the task classes to register for `celery_session_worker`. Override this fixture to list them."""
    return []


# ---------------------------------------------------------------- apps


@pytest.fixture(scope="session")
def celery_session_app(
    celery_config: Mapping[str, Any],
    celery_parameters: Mapping[str, Any],
    celery_enable_logging: bool,
    use_celery_app_trap: bool,
) -> Iterator[Celeriac]:
    """Provide one app for the whole test session."""
    from celeriac.testing.fixtures import current_test_app

    with current_test_app(celery_config, celery_parameters, celery_enable_logging, use_celery_app_trap) as app:
        yield app


@pytest.fixture
def celery_app(
    request: pytest.FixtureRequest,
    celery_config: Mapping[str, Any],
    celery_parameters: Mapping[str, Any],
    celery_enable_logging: bool,
    use_celery_app_trap: bool,
) -> Iterator[Celeriac]:
    """Provide an app for one test, with the settings of ``@pytest.mark.celery(...)``.

    It is the current app, unless `use_celery_app_trap` is true.
    """
    from celeriac.testing.fixtures import current_test_app

    config = dict(celery_config)
    for marker in reversed(list(request.node.iter_markers("celery"))):
        config.update(marker.kwargs)
    with current_test_app(config, celery_parameters, celery_enable_logging, use_celery_app_trap) as app:
        yield app


@pytest.fixture
def depends_on_current_app(celery_app: Celeriac) -> None:
    """Make `celery_app` the current app, even if `use_celery_app_trap` is true."""
    celery_app.set_current()


# ---------------------------------------------------------------- workers


@pytest.fixture(scope="session")
def celery_session_worker(
    celery_session_app: Celeriac,
    celery_includes: Sequence[str],
    celery_class_tasks: Sequence[type],
    celery_worker_pool: str,
    celery_worker_parameters: Mapping[str, Any],
) -> Iterator[EmbeddedWorker | ForkedWorker | None]:
    """Provide one worker of `celery_session_app` for the whole test session."""
    from celeriac.testing.fixtures import optional_worker, register_tasks

    register_tasks(celery_session_app, celery_includes, celery_class_tasks)
    with optional_worker(celery_session_app, celery_worker_pool, celery_worker_parameters) as worker:
        yield worker


@pytest.fixture
def celery_worker(
    celery_app: Celeriac,
    celery_includes: Sequence[str],
    celery_worker_pool: str,
    celery_worker_parameters: Mapping[str, Any],
) -> Iterator[EmbeddedWorker | ForkedWorker | None]:
    """Provide a worker of `celery_app` for one test, by default on threads of the test process."""
    from celeriac.testing.fixtures import optional_worker, register_tasks

    register_tasks(celery_app, celery_includes)
    with optional_worker(celery_app, celery_worker_pool, celery_worker_parameters) as worker:
        yield worker


# ---------------------------------------------------------------- the sandbox


@pytest.fixture
def celery_sandbox_app(request: pytest.FixtureRequest) -> Celeriac:
    """Return the app that `celery_sandbox` runs, by default `celery_app`. Override this fixture to use your own."""
    app: Celeriac = request.getfixturevalue("celery_app")
    return app


@pytest.fixture
def celery_sandbox_parameters() -> Mapping[str, Any]:
    """Return arguments for `Sandbox`. Override this fixture, e.g. with ``{"propagate": True}``."""
    return {}


@pytest.fixture
def celery_sandbox(
    celery_sandbox_app: Celeriac, celery_sandbox_parameters: Mapping[str, Any], celery_includes: Sequence[str]
) -> Iterator[Sandbox]:
    """Provide a `Sandbox`, in which the test controls when tasks run."""
    from celeriac.testing import Sandbox
    from celeriac.testing.fixtures import register_tasks

    with Sandbox(celery_sandbox_app, **celery_sandbox_parameters) as sandbox:
        register_tasks(celery_sandbox_app, celery_includes)
        yield sandbox
