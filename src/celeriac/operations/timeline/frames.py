"""Finding the application's frames in a stored traceback.

A traceback is stored as text, and may come from another machine. Its frames can therefore be told apart only by the
names of their files.
"""

from __future__ import annotations

import re
from functools import lru_cache
from pathlib import Path

from celeriac._core.model.runs.inspection import StackFrame

_FRAME = re.compile(
    r'^(?P<indent>[ |]*)File "(?P<file>.+)", line (?P<line>\d{1,9}), in (?P<function>.+)\n'
    r"(?:(?P=indent)  (?P<source>\S.*)\n)?",
    re.MULTILINE,
)
"""A line such as ``File "/srv/shop/tasks.py", line 12, in charge``, and the source in the next if that is known.

In an exception group, each line begins with ``|``.
"""
_HEADING = "Traceback (most recent call last):"
_OWN_FOLDER = Path(__file__).parents[2]
_INSTALLED_PACKAGE = re.compile(r"/(?:site|dist)-packages/([^/.]+)")
_STANDARD_LIBRARY = re.compile(r"/lib/(?:python|pypy)3[^/]*/|/Python3[^/]*/Lib/|^<")
_FRAMES_MAX = 20


def application_frames(traceback: str, task: str) -> list[StackFrame]:
    """Return the application's frames of the last exception in a traceback that has any, the innermost last.

    Args:
        traceback: The text, which may have several exceptions that have caused each other.
        task: The name of the task. If its package is installed like a library, its frames still count.
    """
    own_package = task.partition(".")[0]

    for part in reversed(traceback.split(_HEADING)):
        frames = [
            StackFrame(found["file"], int(found["line"]), found["function"], found["source"] or "")
            for found in _FRAME.finditer(part)
            if _is_application(found["file"].replace("\\", "/"), own_package)
        ]
        if frames:
            return frames[-_FRAMES_MAX:]
    return []


def _is_application(path: str, own_package: str) -> bool:
    if path.rpartition("/celeriac/")[2] in _own_modules():
        return False

    if (installed := _INSTALLED_PACKAGE.search(path)) is not None:
        return installed[1] == own_package

    is_compiled = path.endswith(".pyx")
    return not is_compiled and _STANDARD_LIBRARY.search(path) is None


@lru_cache(maxsize=1)
def _own_modules() -> frozenset[str]:
    """Return the paths of our modules within the package. An application may itself lie in a folder of our name."""
    return frozenset(path.relative_to(_OWN_FOLDER).as_posix() for path in _OWN_FOLDER.rglob("*.py"))
