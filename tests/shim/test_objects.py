"""The objects that programs extend or are handed answer as those of Celery 5.7 do."""

import json
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

from interop.stage import celery_python
from shim.conftest import PROJECTS, PYTHON, Project


def test_each_expression_has_the_value_that_it_has_in_celery(tmp_path, redis_url):
    if celery_python() is None:
        pytest.skip("no environment with Celery (.ci/celery-venv makes one)")

    def evaluate(name, python):
        project = Project(PROJECTS / "objects", tmp_path / name, python=python)
        del project.environment["CELERY_BROKER_URL"], project.environment["CELERY_RESULT_BACKEND"]
        shutil.copy(PROJECTS / "objects" / "expressions.txt", project.folder)
        return json.loads(project.run("python", "expressions.py", redis_url))

    with ThreadPoolExecutor() as threads:
        ours, theirs = threads.map(evaluate, ("ours", "theirs"), (PYTHON, celery_python()))
    assert ours == theirs
    # A mistake in the table would raise on both sides.
    assert [value.split()[1] for value in theirs.values() if value.startswith("raises ")] == [
        "InvalidTaskError", "TypeError", "TypeError", "ConnectionError", "KeyError",
    ]  # fmt: skip
