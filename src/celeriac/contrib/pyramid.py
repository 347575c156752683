"""The integration with Pyramid: settings from ini files, and a request and a transaction for every task.

Add ``config.include("celeriac.contrib.pyramid")`` and ``config.configure_celery(ini)`` to the application, declare tasks
on `celery_app`, and run ``celeriac -A celeriac.contrib.pyramid worker --ini development.ini``.
"""

from __future__ import annotations

import configparser
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import click
import plaster
from pyramid.config import global_registries
from pyramid.interfaces import IRequestFactory
from pyramid.request import Request, apply_request_extensions
from pyramid.scripting import prepare
from pyramid.threadlocal import get_current_request

from celeriac._client.integration import Integration
from celeriac._core.model.errors import ImproperlyConfigured, Replaced
from celeriac._core.model.runs.context import Context
from celeriac._core.runtime.signals import import_modules, setup_logging
from celeriac._settings.sources import parse_text
from celeriac._state import Proxy
from celeriac.app.base import Celeriac
from celeriac.contrib.ini import read_sections

__all__ = ["celery_app", "configure_celery", "includeme"]


class PyramidIntegration(Integration):
    """Runs each task with a request of its own, and in a transaction if the application includes ``pyramid_tm``."""

    def __init__(self, app: Celeriac) -> None:
        self.app = app
        self.registry: Any = None
        self.command_ini: tuple[str, dict[str, str]] | None = None
        """The values of ``--ini`` and ``--ini-var``, if this process is a ``celeriac`` command."""

    def read_ini(self, ini: str, variables: Mapping[str, str] | None) -> list[str]:
        """Configure the app from an ini file, and return the names of all its sections.

        If the file sets ``use_celeryconfig``, the app is configured from the module ``celeryconfig`` instead. No names
        are returned then, so that the caller does not set up logging from the file either.
        """
        try:
            loader = plaster.get_loader(ini)
            names: list[str] = loader.get_sections()
            sections = {name: dict(loader.get_settings(name, variables)) for name in names if name.startswith("celery")}
        except configparser.InterpolationMissingOptionError as error:
            message = f"{ini}: [{error.section}] {error.option} uses the variable {error.reference}, which has no value"
            raise ImproperlyConfigured(message) from None  # the original error shows the value, which may be a secret
        except (OSError, configparser.Error, plaster.PlasterError) as error:
            raise ImproperlyConfigured(f"{ini} cannot be read: {error}") from error
        # This key is not a setting, so the prefix "(bool)" tells `parse_text` its type.
        uses_module = parse_text("use_celeryconfig", "(bool)" + sections.get("celery", {}).pop("use_celeryconfig", ""))
        self.app.config_from_object("celeryconfig" if uses_module else read_sections(sections), force=True)
        return [] if uses_module else names

    def load_application(self, sender: object, **_: Any) -> None:
        """Load the Pyramid application of ``--ini``, before the task modules are imported."""
        if sender is self.app and self.command_ini is not None:
            ini, variables = self.command_ini
            wsgi_app = plaster.get_loader(ini, protocols=["wsgi"]).get_wsgi_app(defaults=variables)
            self.app.conf["PYRAMID_APP"] = wsgi_app
            self.use_registry(self.registry or global_registries.last)

    def use_registry(self, registry: Any) -> None:
        """Make the requests of tasks from `registry`, and set the ``PYRAMID_*`` settings of pyramid_celery."""
        self.registry = registry
        self.app.conf.update(
            PYRAMID_REGISTRY=registry,
            PYRAMID_REQUEST=Proxy(get_current_request),
            PYRAMID_ROOT=Proxy(lambda: getattr(get_current_request(), "root", None)),
        )

    def run(self, request: Context, body: Callable[[], Any]) -> Any:
        """Call `body` with a new request. An eager run or a plain call uses the caller's request, if there is one."""
        is_local = request.is_eager or request.called_directly
        if is_local and (self.registry is None or get_current_request() is not None):
            return body()
        if self.registry is None:
            raise ImproperlyConfigured("no Pyramid application is loaded; start the worker with --ini FILE")

        factory = self.registry.queryUtility(IRequestFactory, default=Request)
        web_request = factory.blank("/", base_url=self.app.conf.get("base_url"))
        web_request.registry = self.registry
        apply_request_extensions(web_request)

        # As in a web request, the transaction begins before the root is made and ends before the finished callbacks.
        with ExitStack() as closers, _transaction(web_request):
            web_request.root = closers.enter_context(prepare(web_request))["root"]
            return body()

    def on_commit(self, send: Callable[[], object]) -> None:
        """Call `send` after ``request.tm`` has committed, or now if there is no transaction."""
        current = self.current_transaction()
        if current is None:
            send()
        else:
            current.addAfterCommitHook(lambda is_committed: is_committed and send())

    def current_transaction(self) -> Any:
        """Return the transaction of the current request's ``tm``, or None."""
        manager = getattr(get_current_request(), "tm", None)
        if manager is None:
            return None
        from transaction.interfaces import NoTransaction  # imported lazily: installed only with pyramid_tm

        try:
            return manager.get()
        except NoTransaction:
            return None


@contextmanager
def _transaction(request: Any) -> Iterator[None]:
    """Run the block in a transaction of ``request.tm``, if the request has one. `Task.replace` counts as success."""
    manager = getattr(request, "tm", None)
    if manager is None:
        yield
        return

    request.environ.update({"tm.active": True, "tm.manager": manager})
    # `Replaced` is raised again after the block, because the manager aborts on any exception.
    replaced = None
    with manager:
        try:
            yield
        except Replaced as error:
            replaced = error

        if manager.isDoomed():
            manager.abort()
            manager.begin()  # an empty transaction for the manager to commit

    if replaced is not None:
        raise replaced


def includeme(config: Any) -> None:
    """Add the directive ``config.configure_celery``. Pyramid calls this for ``config.include``."""
    config.add_directive("configure_celery", configure_celery)
    _integration.use_registry(config.registry)


def configure_celery(config: Any, ini: str, variables: Mapping[str, str] | None = None) -> None:
    """Configure `celery_app` from an ini file. In a ``celeriac`` command, ``--ini`` takes the place of this call.

    Args:
        config: Pyramid's configurator, which is passed implicitly to ``config.configure_celery``.
        ini: The path of the file, usually ``global_config["__file__"]``.
        variables: Values for ``%(name)s`` in the file, usually ``global_config``.

    Raises:
        ImproperlyConfigured: The file cannot be read, or a setting is misspelled or has an invalid value.
    """
    if _integration.command_ini is None:
        _integration.read_ini(ini, variables)
    _integration.use_registry(config.registry)


def _apply_ini_option(ctx: click.Context, _option: click.Parameter, ini: str | None) -> str | None:
    """Configure the app from the file that ``--ini`` names. This is the option's click callback.

    The option ``--ini-var`` is eager, so click has already put its value into ``ctx.params``.
    """
    if ini is None:
        return None

    text = ctx.params.get("ini_var") or ""
    pairs = [pair.partition("=") for pair in text.split(",") if pair]
    if not all(equals for _, equals, _ in pairs):
        raise click.BadParameter("expected NAME=VALUE[,NAME=VALUE...]", param_hint="--ini-var")
    variables = {name: value for name, _, value in pairs}

    path = str(Path(ini).absolute())
    try:
        sections = _integration.read_ini(path, variables)
    except ImproperlyConfigured as error:
        raise click.BadParameter(str(error)) from error

    _integration.command_ini = (path, variables)
    os.environ.update(CELERIAC_INI=path, CELERIAC_INI_VAR=text)  # for children that are started without a fork

    # A file with a section [loggers] configures logging, unless `worker_hijack_root_logger` is explicitly turned on.
    # A receiver of `setup_logging` takes the place of Celeriac's own setup.
    if "loggers" in sections and not celery_app.conf.without_defaults().get("worker_hijack_root_logger"):
        setup_logging.connect(
            lambda **_: plaster.get_loader(path).setup_logging(variables), weak=False, dispatch_uid=__name__
        )
    return path


celery_app = Celeriac("pyramid")
"""The app of the Pyramid application in this process."""

_integration = celery_app.integration = PyramidIntegration(celery_app)
import_modules.connect(_integration.load_application)
celery_app.user_options["preload"] |= {
    click.Option(
        ["--ini"], envvar="CELERIAC_INI", metavar="FILE", callback=_apply_ini_option, help="Pyramid's ini file."
    ),
    click.Option(
        ["--ini-var"],
        envvar="CELERIAC_INI_VAR",
        metavar="NAME=VALUE,...",
        is_eager=True,
        help="Values for the variables in the ini file.",
    ),
}
