"""The class of the worker that `worker_init` and `celeryd_init` pass, and that ``app.Worker`` creates."""

from celeriac.app.worker import AppWorker as Worker

__all__ = ["Worker"]
