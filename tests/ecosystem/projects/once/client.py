import pathlib
import time

import pytest
from celery_once import AlreadyQueued
from reports import build


def finish(result):
    """Wait for a result, and for `after_return` to remove the lock. As in Celery, that runs after the result is stored."""
    result.get(timeout=100, propagate=False)
    deadline = time.monotonic() + 30
    while any(pathlib.Path("locks").iterdir()):
        assert time.monotonic() < deadline, "the lock was not removed"
        time.sleep(0.05)


for name, state in (("daily", "SUCCESS"), ("flaky", "SUCCESS"), ("broken", "FAILURE")):
    first = build.delay(name)
    with pytest.raises(AlreadyQueued):
        build.delay(name)
    assert build.apply_async((name,), once={"graceful": True}).state == "REJECTED"
    pathlib.Path(f"{name}.go").touch()
    finish(first)
    second = build.delay(name)  # the lock is gone
    finish(second)
    assert first.state == second.state == state
