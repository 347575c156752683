"""The command line: `celery` is the command group, and `main` runs it."""

from celeriac.cli.program import program as celery
from celery.__main__ import main

__all__ = ["celery", "main"]
