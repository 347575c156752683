"""Keeping Django's caches from one task to the next, although they are in a context variable."""

from __future__ import annotations

from typing import Any, cast

from django.core.cache import caches

from celeriac._core.pools.variables import keep_variables_of


def keep_caches() -> None:
    """Let Django's caches outlast a task's context, or each task would open their connections anew."""
    keep_variables_of(_touch_caches)


def _touch_caches() -> None:
    """Make Django set the context variable in which it keeps its caches, without creating one."""
    caches["celeriac-probe"] = cast("Any", None)
    del caches["celeriac-probe"]
