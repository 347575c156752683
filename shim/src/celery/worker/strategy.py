"""The logger whose level hides the "Task received" lines, and the names that a custom `Task.Strategy` imports.

A worker never calls a strategy. `default` exists so that a package which defines one can be imported.
"""

import logging
from collections.abc import Mapping
from typing import Any, NoReturn

__all__ = ["default", "hybrid_to_proto2", "logger", "proto1_to_proto2"]

logger = logging.getLogger(__name__)


def default(*_args: Any, **_options: Any) -> NoReturn:
    """Raise NotImplementedError."""
    raise NotImplementedError("Celeriac's worker has no task strategies; use the task's hooks or its Request class")


def hybrid_to_proto2(message: Any, body: Mapping[str, Any]) -> tuple[Any, dict[str, Any], bool, bool]:
    """Convert a body of protocol 1. Return the body and the headers of protocol 2, True for "decoded", and ``utc``."""
    headers = {"group": body.get("taskset"), **body, **(message.headers or {})}
    links = {name: headers.pop(name, None) for name in ("callbacks", "errbacks", "chain", "chord")}
    return (headers.pop("args", ()), headers.pop("kwargs", {}), links), headers, True, headers.pop("utc", True)


proto1_to_proto2 = hybrid_to_proto2
