"""The pytest plugin under its Celery-style name: ``pytest_plugins = ("celeriac.contrib.pytest",)``.

Listing it is optional: when Celeriac is installed, pytest loads the plugin automatically from `celeriac_pytest`.
"""

from __future__ import annotations

from celeriac_pytest import (
    celery_app,
    celery_class_tasks,
    celery_config,
    celery_enable_logging,
    celery_includes,
    celery_parameters,
    celery_sandbox,
    celery_sandbox_app,
    celery_sandbox_parameters,
    celery_session_app,
    celery_session_worker,
    celery_worker,
    celery_worker_parameters,
    celery_worker_pool,
    depends_on_current_app,
    pytest_configure,
    use_celery_app_trap,
)

__all__ = [
    "celery_app",
    "celery_class_tasks",
    "celery_config",
    "celery_enable_logging",
    "celery_includes",
    "celery_parameters",
    "celery_sandbox",
    "celery_sandbox_app",
    "celery_sandbox_parameters",
    "celery_session_app",
    "celery_session_worker",
    "celery_worker",
    "celery_worker_parameters",
    "celery_worker_pool",
    "depends_on_current_app",
    "pytest_configure",
    "use_celery_app_trap",
]
