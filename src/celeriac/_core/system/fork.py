"""Hooks that run before and after `os.fork`, in the order in which they were registered."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TypeVar
from weakref import WeakSet

_T = TypeVar("_T")

WORKER_FORK_HOOKS: list[Callable[[], None]] = []
"""Functions that release what a worker's processes must not share. They do not run when a task forks."""


def before_worker_fork() -> None:
    """Call the functions in `WORKER_FORK_HOOKS`."""
    for hook in WORKER_FORK_HOOKS:
        hook()


def after_fork(hook: Callable[[], object]) -> None:
    """Call `hook` in every forked child. It cannot be unregistered, and an error in it does not stop later hooks."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=hook)


def around_fork(before: Callable[[], object], in_parent: Callable[[], object], in_child: Callable[[], object]) -> None:
    """Call `before` ahead of every fork, and one of the other hooks after it."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=before, after_in_parent=in_parent, after_in_child=in_child)


def after_fork_each(reset: Callable[[_T], object]) -> WeakSet[_T]:
    """Reset the live instances of a class in every forked child. Call this once, at module level.

    Args:
        reset: Called in the child with each member of the returned set. An unbound method ignores overrides.

    Returns:
        An empty weak set, to which the constructor adds each instance once it can be reset.
    """
    instances: WeakSet[_T] = WeakSet()

    def reset_all() -> None:
        for instance in list(instances):
            reset(instance)

    after_fork(reset_all)
    return instances
