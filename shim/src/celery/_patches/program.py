"""What Celery's ``app.Worker`` does beyond Celeriac's. It is imported with that class."""

from __future__ import annotations

from typing import Any

from celeriac.app.worker import AppWorker
from celery._attributes import extends

_setup_includes, _start = AppWorker.setup_includes, AppWorker.start


@extends(AppWorker)
class _AppWorker:
    def setup_includes(self: Any, includes: Any) -> None:
        """Add task modules, and import them if the others have been imported."""
        _setup_includes(self, includes or ())
        if self.app.loader.worker_initialized:
            self.app.loader.import_default_modules()

    def start(self: Any, banner: Any = None) -> None:
        """Run tasks until the worker is stopped. Meanwhile hold the file of the option `pidfile`, if that is set."""
        if not self.pidfile:
            _start(self, banner)
            return

        from celeriac.cli.failure import CommandError
        from celeriac.cli.pidfile import create_pidfile, remove_pidfiles

        try:
            create_pidfile(str(self.pidfile))
        except CommandError as error:
            error.show()
            self.exitcode = error.exit_code
            return

        try:
            _start(self, banner)
        finally:
            remove_pidfiles()
