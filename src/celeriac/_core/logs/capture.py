"""Capture of the log lines of each run.

A line is taken when a handler formats it. So it has passed the levels and filters, and nothing is kept that the
application has removed from its log.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from logging.handlers import QueueHandler

from celeriac._core.logs.format import COLOR_CODE, ColorFormatter, JsonFormatter, TaskFormatter
from celeriac._core.model.runs.context import Run, peek_run
from celeriac._core.model.runs.inspection import PACKAGE_DIR
from celeriac._core.runtime import logger_names

_OWN_FORMATTERS = (ColorFormatter, TaskFormatter, JsonFormatter)


def capture_logs(only_run: Callable[[], Run | None] = lambda: None) -> None:
    """Have the handlers that exist now pass each line to the run that has logged it. Idempotent.

    Args:
        only_run: In a process that runs one task at a time, returns its run. That gets the lines of all threads.
    """
    for logger in (logging.root, *tuple(logging.root.manager.loggerDict.values())):
        for handler in logger.handlers if isinstance(logger, logging.Logger) else ():
            if isinstance(handler, QueueHandler):  # it formats a line before the filters of its listener have seen it
                continue
            format_record = handler.format
            if getattr(format_record, "func", None) is not _format_and_keep:
                vars(handler)["format"] = partial(_format_and_keep, handler, format_record, only_run)


def _format_and_keep(
    handler: logging.Handler,
    format_record: Callable[[logging.LogRecord], str],
    only_run: Callable[[], Run | None],
    record: logging.LogRecord,
) -> str:
    formatted = format_record(record)

    run = peek_run() or only_run()
    while run is not None and run.log is None:  # a task that the worker's task has called
        run = run.parent
    if run is None or run.is_over:
        return formatted

    log = run.log
    if log is None or log.last_record == (id(record), record.created):
        return formatted

    is_printed = record.name == logger_names.REDIRECTED
    if is_printed or not str(record.pathname).startswith(PACKAGE_DIR):
        log.last_record = id(record), record.created
        formatter = handler.formatter
        # Another formatter may hide secrets. Ours only add what is known anyway, such as the task's id.
        text = _message(record, formatter) if formatter and type(formatter) in _OWN_FORMATTERS else str(formatted)
        if "\x1b" in text:
            text = COLOR_CODE.sub("", text)
        level_name = "PRINT" if is_printed else str(record.levelname)
        log.add(record.created, level_name, text)
    return formatted


def _message(record: logging.LogRecord, formatter: logging.Formatter) -> str:
    text = str(vars(record).get("message") or record.getMessage())
    return f"{text}\n{record.exc_text or formatter.formatException(record.exc_info)}" if record.exc_info else text
