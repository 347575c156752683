"""A framework's command line, which calls Celery's command group directly, or as one of its own commands."""

import sys

import click
import jobs  # noqa: F401 - it makes its app the current one
from celery.bin.celery import celery

if sys.argv[1] == "queue":
    click.Group(commands={"queue": celery}).main()
else:
    celery.main()
