import pathlib

import pytest
from celery_once import AlreadyQueued
from reports import build

for name, state in (("daily", "SUCCESS"), ("flaky", "SUCCESS"), ("broken", "FAILURE")):
    first = build.delay(name)
    with pytest.raises(AlreadyQueued):
        build.delay(name)
    assert build.apply_async((name,), once={"graceful": True}).state == "REJECTED"
    pathlib.Path(f"{name}.go").touch()
    first.get(timeout=100, propagate=False)
    second = build.delay(name)  # the lock is gone
    second.get(timeout=100, propagate=False)
    assert first.state == second.state == state
