"""A debugger for tasks, to which you connect over TCP: ``from celeriac.contrib import rdb; rdb.set_trace()``."""

from celeriac.worker.debugger import Rdb, set_trace

__all__ = ["Rdb", "set_trace"]
