"""The logger whose level hides the "Task received" lines, and the names that a custom `Task.Strategy` imports.

A worker never calls a strategy. The names exist so that a package which defines one can be imported.
"""

import logging
from typing import Any, NoReturn

__all__ = ["default", "hybrid_to_proto2", "logger", "proto1_to_proto2"]

logger = logging.getLogger(__name__)


def default(*_args: Any, **_options: Any) -> NoReturn:
    """Raise NotImplementedError."""
    raise NotImplementedError("Celeriac's worker has no task strategies; use the task's hooks or its Request class")


hybrid_to_proto2 = proto1_to_proto2 = default
