"""Exit codes, the `C_FORCE_ROOT` flag and small process utilities."""

import os
import platform
from collections.abc import Iterable
from itertools import pairwise
from typing import Any

from celeriac.cli.failure import EXIT_FAILED as EX_FAILURE
from celeriac.cli.failure import EXIT_UNAVAILABLE as EX_UNAVAILABLE
from celeriac.cli.failure import EXIT_USAGE as EX_USAGE

EX_OK = os.EX_OK
SYSTEM = platform.system()
IS_WINDOWS, IS_macOS = False, SYSTEM == "Darwin"

C_FORCE_ROOT = os.environ.get("C_FORCE_ROOT", "")
"""Whether a worker that accepts pickle may run as root. Applications may assign to it before the worker starts."""

__all__ = ["C_FORCE_ROOT", "EX_FAILURE", "EX_OK", "EX_UNAVAILABLE", "EX_USAGE", "close_open_fds", "get_fdmax", "isatty"]


def get_fdmax(default: int | None = None) -> int | None:
    """Return the limit on this process's file descriptors, or `default` if there is none."""
    limit = os.sysconf("SC_OPEN_MAX")
    return limit if limit > 0 else default


def close_open_fds(keep: Iterable[Any] | None = None) -> None:
    """Close all file descriptors except those in `keep`, given as numbers or files. A worker never calls this."""
    kept = sorted({one if isinstance(one, int) else one.fileno() for one in keep or () if one is not None})
    for below, above in pairwise([-1, *kept, get_fdmax(2048)]):
        if below + 1 < above:
            os.closerange(below + 1, above)


def isatty(file: Any) -> bool:
    """Return whether a file is a terminal."""
    return bool(getattr(file, "isatty", bool)())
