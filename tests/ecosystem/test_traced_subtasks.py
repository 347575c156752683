"""Subtasks under OpenTelemetry's instrumentation of asyncio, which wraps the functions that create them."""

import pytest

from ecosystem.conftest import PROJECTS, install_python
from support.projects import SampleProject


@pytest.mark.parametrize("environment", [{}, {"WRAPT_DISABLE_EXTENSIONS": "1"}])
def test_the_subtasks_of_a_failed_task_are_cancelled(tmp_path, environment):
    python = install_python("traced-asyncio", "opentelemetry-instrumentation-asyncio==0.66b2")
    with SampleProject(PROJECTS / "traced_asyncio", tmp_path, python, environment) as site:
        site.start("worker", "-m", "celeriac", "-A", "shop", "worker", "-P", "asyncio")
        printed = site.run("-c", "import shop; print(*shop.order.delay().get(120))")
    assert printed.split() == ["create_task", "ensure_future", "gather"]
