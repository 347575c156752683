"""Utilities that programs import from `celery.utils`. Each is loaded on first use."""

import importlib
from typing import Any

from celeriac import uuid

gen_unique_id = uuid

_SUBMODULES = {
    "LOG_LEVELS": "log",
    "cached_property": "objects",
    "chunks": "functional",
    "gen_task_name": "imports",
    "get_cls_by_name": "imports",
    "get_full_cls_name": "imports",
    "import_from_cwd": "imports",
    "instantiate": "imports",
    "memoize": "functional",
    "nodename": "nodenames",
    "nodesplit": "nodenames",
    "noop": "functional",
    "worker_direct": "nodenames",
}

__all__ = ["gen_unique_id", "uuid"]


def __getattr__(name: str) -> Any:
    if name in _SUBMODULES:
        return getattr(importlib.import_module(f"{__name__}.{_SUBMODULES[name]}"), name)
    raise AttributeError(name)
