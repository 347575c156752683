"""Celery's class for the redirected standard streams. It is imported with the module that installs them."""

import logging
from typing import TextIO

from celeriac._core.logs import setup
from celeriac._core.logs.redirect import RedirectedStream


def _make_stream(logger: logging.Logger, level: int, original: TextIO) -> RedirectedStream:
    from celery.utils.log import LoggingProxy  # it imports the module that is changed here

    stream = LoggingProxy(logger, level)
    stream.original = original
    return stream


setup.RedirectedStream = _make_stream  # type: ignore[assignment, attr-defined]
