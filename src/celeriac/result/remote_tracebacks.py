"""``task_remote_tracebacks``: the worker's stack frames in the exception of a failed task, rebuilt by tblib."""

from __future__ import annotations

import functools
import logging
import re
from contextlib import suppress
from typing import Any

from celeriac._core.model.advice.extras import install_command
from celeriac._core.wire.records import ResultMeta

_CHAIN = re.compile(r"\n\n(?:The above exception was the direct cause|During handling of the above exception).*:\n\n")
_GROUP_MARGIN = re.compile(r"^  (?:\+ Exception Group |\| )", re.MULTILINE)


@functools.cache
def _parser() -> Any:
    try:
        from tblib import Traceback  # pyright: ignore[reportMissingImports]
    except ImportError:
        logging.getLogger("celeriac").warning(
            "task_remote_tracebacks has no effect without tblib; run: %s", install_command("tblib")
        )
        return None
    return Traceback


def attach_frames(meta: ResultMeta) -> None:
    """Set the `__traceback__` of a record's exception from the stored text, if that names any frames."""
    if not (isinstance(meta.result, BaseException) and isinstance(meta.traceback, str)) or _parser() is None:
        return
    # The text shows the causes first, and the task's own exception last.
    text = _GROUP_MARGIN.sub("", _CHAIN.split(meta.traceback)[-1])
    with suppress(Exception):  # a task can store any text as its traceback, and its exception matters more
        BaseException.with_traceback(meta.result, _parser().from_string(text).as_traceback())
