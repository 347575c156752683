"""The integration with web2py: each task runs with the application's models, and its databases are committed."""

# pyright: reportMissingImports=false

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gluon import current
from gluon.compileapp import run_models_in
from gluon.settings import global_settings
from gluon.shell import env
from pydal.base import BaseAdapter

from celeriac._client.integration import Integration
from celeriac._core.model.errors import Replaced
from celeriac._core.model.runs.context import Context
from celeriac.app.base import Celeriac

__all__ = ["init_app"]

log = logging.getLogger("celeriac.contrib.web2py")


def init_app(app: Celeriac, application: str) -> None:
    """Run the tasks of `app` in a web2py application, and tie `Task.delay_on_commit` to web2py's commit.

    A task finds what the models define in ``gluon.current.globalenv``. Start the worker in web2py's folder.

    Args:
        app: The Celeriac app.
        application: The name of the application's folder in ``applications``.
    """
    version_file = Path(global_settings.gluon_parent, "VERSION")
    if not global_settings.web2py_version and version_file.exists():
        # Only web2py's server sets it, and the models of the scaffold application check it.
        global_settings.web2py_version = version_file.read_text().split()[-1]
    app.integration = Web2pyIntegration(application)


class Web2pyIntegration(Integration):
    """Runs the models before each task, as web2py does before each request."""

    def __init__(self, application: str) -> None:
        self.application = application

    def run(self, request: Context, body: Callable[[], Any]) -> Any:
        """Call `body` in a new environment. An eager run or a plain call uses the caller's, if there is one."""
        if (request.is_eager or request.called_directly) and getattr(current, "response", None) is not None:
            return body()

        try:
            # With import_models, `env` would exit instead of raising an error in a model.
            run_models_in(env(self.application, import_models=False))

            try:
                value = body()
            except Replaced:  # counts as success
                _commit()
                raise
            _commit()
            return value
        finally:
            BaseAdapter.close_all_instances("rollback")
            vars(current).clear()

    def on_commit(self, send: Callable[[], object]) -> None:
        """Call `send` after the commit at the end of the request or task, or now if there is neither."""
        if getattr(current, "response", None) is None:
            send()
        else:
            _current_commit().sends.append(send)

    def current_transaction(self) -> object:
        """Return the current response, at whose end web2py commits, or None."""
        return getattr(current, "response", None)


class _CommitThenSend:
    """A ``response.custom_commit``: web2py calls it with each database adapter, and then with None."""

    def __init__(self, custom_commit: Callable[[Any], object] | None) -> None:
        self.custom_commit = custom_commit
        self.sends: list[Callable[[], object]] = []
        self.error: Exception | None = None
        """The error of a failed commit, which the database layer does not pass on."""

    def __call__(self, adapter: Any) -> None:
        try:
            if self.custom_commit is not None:
                self.custom_commit(adapter)
            elif adapter is not None:
                adapter.commit()
        except Exception as error:
            self.error = error
            raise

        if adapter is None and self.error is None:
            for send in self.sends:
                try:
                    send()
                except Exception:  # the work is committed, so it must not be reported as failed
                    log.exception("A task could not be sent after the commit")


def _current_commit() -> _CommitThenSend:
    """Return the `_CommitThenSend` of the current response. The first call installs it around any existing hook."""
    commit = current.response.custom_commit
    if not isinstance(commit, _CommitThenSend):
        commit = _CommitThenSend(commit)
        current.response.custom_commit = commit
    return commit


def _commit() -> None:
    """Commit all open databases and send the deferred tasks, as at the end of a request. Raise if a commit fails."""
    commit = _current_commit()
    BaseAdapter.close_all_instances(commit)
    if commit.error is not None:
        raise commit.error
