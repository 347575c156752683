"""Telling the modules of installed libraries from those of the project, which may be installed too."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path


@cache
def is_library(module: str, own_module: str) -> bool:
    """Return whether a module belongs to Python, to Celeriac or to a distribution that lacks `own_module`."""
    package = module.partition(".")[0]
    if package == own_module.partition(".")[0]:
        return False
    if package == "celeriac" or package in sys.stdlib_module_names:
        return True
    installation = _installation_of(module)
    return installation is not None and installation != _installation_of(own_module)


@cache
def _installation_of(module: str) -> Path | None:
    """Return a path that identifies the distribution which has installed a module, or None if none has."""
    path = Path(getattr(sys.modules.get(module), "__file__", None) or "")
    depth = module.count(".") + (path.stem == "__init__")
    if depth >= len(path.parents):
        return None

    folder = path.parents[depth]
    # `importlib.metadata` would parse every row, and check that its file exists, while the event loop waits.
    # A row has the form ``httpx/_client.py,sha256=DIGEST,SIZE``.
    row_start = b"\n" + os.fsencode(path.relative_to(folder).as_posix()) + b","
    for record in folder.glob("*.dist-info/RECORD"):
        with suppress(OSError):
            if row_start in b"\n" + record.read_bytes():
                return record

    # The package managers of operating systems leave the list of files out.
    return path if folder.name in ("site-packages", "dist-packages") else None
