"""Fork hooks. They cannot be unregistered, so each test runs in its own interpreter."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.posix("needs fork")

PROGRAM = """
import os
from celeriac._core.system.fork import after_fork, after_fork_each

calls = []

class Thing:
    def __init__(self, name):
        self.name = name
        things.add(self)

    def reset(self):
        calls.append(self.name)

{}
if os.fork() == 0:
    print(*calls, flush=True)
    os._exit(0)
os.wait()
assert not calls, "a hook ran in the parent"
"""


def calls_in_child(setup: str) -> list[str]:
    command = [sys.executable, "-c", PROGRAM.format(setup)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout.split()


@pytest.mark.slow
def test_hooks_run_in_the_order_of_registration_even_if_one_fails():
    setup = """
after_fork(lambda: calls.append("first"))
things = after_fork_each(Thing.reset)
after_fork(lambda: 1 / 0)
after_fork(lambda: calls.append("last"))
thing = Thing("second")
"""
    assert calls_in_child(setup) == ["first", "second", "last"]


@pytest.mark.slow
def test_only_live_instances_are_reset():
    setup = """
things = after_fork_each(Thing.reset)
kept = Thing("a"), Thing("b")
Thing("collected")
import gc; gc.collect()
"""
    assert sorted(calls_in_child(setup)) == ["a", "b"]


@pytest.mark.slow
def test_a_reset_may_create_instances():
    setup = """
things = after_fork_each(lambda thing: (thing.reset(), kept.append(Thing("new"))))
kept = [Thing("a"), Thing("b")]
"""
    assert sorted(calls_in_child(setup)) == ["a", "b"]
