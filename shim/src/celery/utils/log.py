"""An alias of `celeriac.utils.log`, plus Celery's named loggers."""

import logging
import sys
from collections.abc import Iterator
from typing import Any

from celeriac._core.logs.redirect import RedirectedStream
from celeriac._core.logs.setup import LEVELS as LOG_LEVELS
from celeriac.utils.log import *  # noqa: F403
from celeriac.utils.log import mlevel

RESERVED_LOGGER_NAMES = {"celery", "celery.task"}

logger = base_logger = logging.getLogger("celery")
task_logger = logging.getLogger("celery.task")
worker_logger = logging.getLogger("celery.worker")


class LoggingProxy(RedirectedStream):
    """A file that logs each line written to it, by default at the logger's level."""

    def __init__(self, logger: logging.Logger, loglevel: int | str | None = None) -> None:
        self.logger = logger
        self.loglevel = mlevel(loglevel or logger.level or logging.ERROR)
        super().__init__(logger, self.loglevel, sys.__stderr__)  # type: ignore[arg-type]

    def write(self, data: Any) -> int:
        """Log text, bytes or the text of any object at once, even if it does not end a line."""
        is_binary = isinstance(data, (bytes, bytearray, memoryview))
        text = bytes(data).decode(errors="replace") if is_binary else str(data)
        super().write(text)
        self.flush()
        return len(data if is_binary else text)


def logger_isa(l: logging.Logger | None, p: logging.Logger, max: int = 1000) -> bool:  # noqa: A002, E741 - Celery's names
    """Return whether the logger `l` is `p` or one of its descendants, within `max` generations."""
    return l is not None and max > 0 and (l is p or logger_isa(l.parent, p, max - 1))


def iter_open_logger_fds() -> Iterator[Any]:
    """Iterate over the streams that the handlers of all loggers write to."""
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    handlers = dict.fromkeys(handler for one in loggers for handler in getattr(one, "handlers", ()))
    return (handler.stream for handler in handlers if hasattr(handler, "stream"))


def current_process() -> Any:
    """Return `multiprocessing`'s object for this process."""
    from multiprocessing import current_process  # imported lazily: most programs need only the loggers

    return current_process()


def current_process_index(base: int = 1) -> int | None:
    """Return the number of this child process of a worker, counted from `base`, or None in any other process."""
    index = getattr(current_process(), "index", None)
    return None if index is None else index + base


def get_multiprocessing_logger() -> logging.Logger:
    """Return the logger of `multiprocessing` and billiard."""
    return logging.getLogger("multiprocessing")
