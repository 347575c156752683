"""Where the default file may be created.

An app without a `broker_url` uses ``celeriac.db`` in the working directory. A sender that is started elsewhere, as by
cron, would create a second file, which no worker reads. So an existing file is always used, but a new one is created
only in a *home* of the app: the directory that holds its top-level module or package, or the one above that if it is
called ``src``. An app that has no source file, as in a notebook, is at home anywhere.

A file in another directory is never used in its place. It may be that of production, while the process is a test.
"""

# ruff: noqa: PTH100, PTH110, PTH113, PTH118, PTH119, PTH120 - pathlib is slow to import

from __future__ import annotations

import os
import sys
from types import FrameType
from typing import NamedTuple

from celeriac._core.model.errors import BrokerMisconfigured
from celeriac._settings.default_broker import DEFAULT_URL, FILE_NAME

_OWN_PACKAGES = ("celeriac", "celery")
_INSTALLATION_FOLDERS = ("site-packages", "dist-packages")
_PASSED_MODULES = (__name__, "celeriac._settings", "celeriac.contrib.flask")
"""The modules that work for whoever creates an app."""


class AppOrigin(NamedTuple):
    """The module that has created an app."""

    path: str
    package: str
    """The dotted name of its package, or "" for a script or a top-level module."""
    is_script: bool


def find_origin(app: object) -> AppOrigin | None:
    """Return the module that is creating `app`, or None if that has no file or is Celeriac itself."""
    frame: FrameType | None = sys._getframe()  # noqa: SLF001 - inspect is slow to import
    while frame is not None:
        name = str(frame.f_globals.get("__name__"))
        if name not in _PASSED_MODULES and not _is_constructor(frame, app):
            # Celeriac makes an app for a program that has none, whichever module happens to need it first.
            return None if name.partition(".")[0] in _OWN_PACKAGES else _origin_of(frame)
        frame = frame.f_back
    return None


def _is_constructor(frame: FrameType, app: object) -> bool:
    """Return whether a frame runs the ``__init__`` of a subclass, which may belong to a library."""
    code = frame.f_code
    return code.co_name == "__init__" and code.co_argcount > 0 and frame.f_locals.get(code.co_varnames[0]) is app


def _origin_of(frame: FrameType) -> AppOrigin | None:
    path = frame.f_globals.get("__file__")
    # Code from a string or from standard input has a name such as "<stdin>". A module in an archive has no file either.
    if not isinstance(path, str) or frame.f_code.co_filename.startswith("<") or not os.path.isfile(path):
        return None
    is_script = frame.f_globals.get("__name__") in {"__main__", "__mp_main__"}
    return AppOrigin(os.path.abspath(path), frame.f_globals.get("__package__") or "", is_script)


def _homes(origin: AppOrigin) -> list[str]:
    """Return the homes of an app, the outermost last: ``/srv/src`` and ``/srv`` for ``/srv/src/shop/tasks.py``."""
    folder = os.path.dirname(origin.path)
    for _ in filter(None, origin.package.split(".")):
        folder = os.path.dirname(folder)
    homes = [folder]

    # A script that is started by its path does not know that it is a module of a package.
    if origin.is_script and not origin.package:
        while os.path.isfile(os.path.join(folder, "__init__.py")) and folder != os.path.dirname(folder):
            folder = os.path.dirname(folder)
        homes.append(folder)

    if os.path.basename(folder) == "src":
        homes.append(os.path.dirname(folder))
    return [os.path.realpath(home) for home in homes]


def check_creation(origin: AppOrigin | None, working_dir: str) -> None:
    """Raise BrokerMisconfigured if the default file is missing from `working_dir`, and must not be created there."""
    if origin is None or os.path.exists(os.path.join(working_dir, FILE_NAME)):
        return

    homes = _homes(origin)
    # Of several homes, only the first that gets a file counts from then on.
    used_homes = [home for home in homes if os.path.exists(os.path.join(home, FILE_NAME))]
    # Another process may have created the file in the working directory since the check above.
    if os.path.realpath(working_dir) in (used_homes or homes):
        return

    home = (used_homes or homes)[-1]
    # An installation may be read-only, and is replaced at the next deploy.
    is_installed = not used_homes and os.path.basename(home) in _INSTALLATION_FOLDERS
    if is_installed:
        example = _url_of(os.path.join(working_dir, FILE_NAME))
        fix = (
            "The app is an installed package, so name one file for all its processes: set broker_url, or the "
            f"environment variable CELERY_BROKER_URL, to a URL with an absolute path, such as {example}"
        )
    else:
        fix = (
            f"Start this process in {home}, or set broker_url: to {_url_of(os.path.join(home, FILE_NAME))} for the file "
            f"in that directory, or to {DEFAULT_URL} for one in any working directory"
        )
    raise BrokerMisconfigured(
        f"broker_url is not set, and the working directory {working_dir} has no {FILE_NAME}. A new one is not created "
        f"there, because the app's other processes may use another. {fix}"
    )


def _url_of(path: str) -> str:
    """Return the URL of a file, with the characters escaped that would otherwise end the path or be decoded."""
    return "sqlite:///" + path.replace("%", "%25").replace("?", "%3F").replace("#", "%23")
