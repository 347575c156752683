"""Celery's worker steps, for use in `requires`."""

from celeriac.bootsteps import Step


class Timer(Step):
    """Stands for a built-in part of the worker."""


class Hub(Step):
    """Stands for a built-in part of the worker."""


class Pool(Step):
    """Stands for a built-in part of the worker."""


class Beat(Step):
    """Stands for a built-in part of the worker."""


class StateDB(Step):
    """Stands for a built-in part of the worker."""


class Consumer(Step):
    """Stands for a built-in part of the worker."""
