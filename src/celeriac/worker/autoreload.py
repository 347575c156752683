"""Loading of new code by a graceful restart of the whole worker: ``--autoreload`` and the command `pool_restart`.

The node notices the changed file or receives the command, and asks the main process to restart. After a warm shutdown,
that process executes its command line again.

`pool_restart` may name further modules to import. The node appends their names to a file that it shares with the main
process, which passes the contents of that file to the next run of the program in an environment variable.
"""

from __future__ import annotations

import importlib
import importlib.util
import logging
import os
import sys
import sysconfig
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from celeriac._core.model.advice.extras import install_command
from celeriac._core.model.errors import ImproperlyConfigured, MissingDependency
from celeriac._core.runtime.restart import request_restart
from celeriac._core.system.files import anonymous_file, read_at
from celeriac._core.system.processes import CAN_FORK

log = logging.getLogger("celeriac.worker")

_MODULES_VARIABLE = "CELERIAC_RESTART_MODULES"
_FOLDERS_MAX = 5000
"""The most folders below the working directory that are searched, because each watched folder is a system resource."""
_NOT_SOURCE = frozenset({"__pycache__", "node_modules", "site-packages", "dist-packages"})
_WAKE_MS = 500
"""How often the watcher checks whether it should stop."""


def require_watchfiles() -> None:
    """Raise ImproperlyConfigured unless the library that ``--autoreload`` needs is installed, and a worker can restart."""
    if not CAN_FORK:
        raise ImproperlyConfigured(
            '--autoreload does not work on this system; use: watchfiles --filter python "celeriac -A proj worker"'
        )
    if importlib.util.find_spec("watchfiles") is None:
        raise MissingDependency("--autoreload needs the watchfiles package", install_command("autoreload"))


def import_requested_modules() -> list[str]:
    """Import the modules that `pool_restart` has named before this start, and return those that could be imported."""
    imported: list[str] = []
    for name in dict.fromkeys(os.environ.get(_MODULES_VARIABLE, "").split()):
        try:
            importlib.import_module(name)
        except Exception:
            log.exception("pool_restart: the module %s cannot be imported", name, extra={"action": "import_failed"})
        else:
            imported.append(name)
    return imported


class Reloader:
    """Restarts the worker on request or when its source changes. The main process and the node each have a copy.

    Args:
        folder: The working directory.
        loaded_at: The POSIX time before the app was imported.
        modules_fd: In a spawned node, the main process's `modules_fd`.
    """

    def __init__(self, folder: str, loaded_at: float, modules_fd: int = -1) -> None:
        self._folder = folder
        self._loaded_at = loaded_at
        self.main_pid = os.getpid()
        self.modules_fd = modules_fd
        """The descriptor of the file in which the node lists modules for the main process, or -1 if there is none."""

    def allow_requests(self) -> None:
        """Enable `restart`, and import the modules that earlier requests named. Call it in the main process."""
        self.modules_fd = anonymous_file("celeriac-modules")
        imported = import_requested_modules()
        os.environ[_MODULES_VARIABLE] = " ".join(imported)  # for spawned processes, which must not repeat the errors
        # The file starts with these modules, so that they are imported after later restarts too.
        os.write(self.modules_fd, "".join(f"{name}\n" for name in imported).encode())

    def restart(self, modules: Sequence[str]) -> None:
        """Restart the worker, which then also imports `modules`. Raises ValueError if a source file is invalid."""
        if not CAN_FORK:
            raise ValueError("a worker cannot restart itself on this system; stop it and start it again")
        changed = _changed_since(_loaded_files(), self._loaded_at)
        for error in filter(None, map(_syntax_error, changed)):
            raise ValueError(f"not restarted, because of a syntax error: {error}")
        _remove_bytecode(changed)
        os.write(self.modules_fd, "".join(f"{name}\n" for name in modules).encode())
        request_restart(self.main_pid)

    def restart_environment(self) -> dict[str, str]:
        """Return the variables that pass the requested modules to the next run of the program."""
        if self.modules_fd < 0:
            return {}
        return {_MODULES_VARIABLE: read_at(self.modules_fd, os.fstat(self.modules_fd).st_size, 0).decode()}

    def watch(self, stopping: threading.Event) -> None:
        """Restart the worker after the next change of its source. Blocks until then, or until `stopping` is set."""
        try:
            if wait_for_change(self._folder, self._loaded_at, stopping):
                request_restart(self.main_pid)
        except Exception:
            log.exception("--autoreload has stopped watching for changes", extra={"action": "autoreload_failed"})


def wait_for_change(
    folder: str, since: float, stopping: threading.Event | None = None, files: Iterable[str] = ()
) -> bool:
    """Wait until a Python file has changed and has no syntax error. Return False if `stopping` was set first.

    Args:
        folder: Watched with its subfolders, in addition to the folders of imported modules that are not installed.
        since: A change after this POSIX time counts, even if it precedes this call.
        stopping: Ends the wait.
        files: Further files whose folders are watched.
    """
    import watchfiles

    logging.getLogger("watchfiles").setLevel(logging.WARNING)
    loaded = _loaded_files() | _not_installed(files)
    folders = {path.parent for path in loaded} | set(_source_folders(Path(folder or ".").resolve()))

    batches = watchfiles.watch(
        *filter(Path.is_dir, folders),
        watch_filter=lambda _change, name: name.endswith(".py") and not Path(name).name.startswith("."),
        recursive=False,
        stop_event=stopping,
        rust_timeout=_WAKE_MS,
        yield_on_timeout=True,
        ignore_permission_denied=True,
    )

    pending: set[Path] = set()  # all changed files so far, including those that a syntax error has held back
    for number, batch in enumerate(batches):
        changed = {Path(name) for _, name in batch}
        if not number:  # the watcher runs from the first batch on; earlier changes show only in the files' times
            changed |= _changed_since(loaded, since)
        if not changed:
            continue
        pending |= changed

        # An older error matters only in a file that the restart is sure to import.
        errors = list(filter(None, map(_syntax_error, changed | (pending & loaded))))
        if errors:
            log.error("not reloading, because of a syntax error: %s", errors[0], extra={"action": "autoreload_refused"})
            continue

        log.warning("%s has changed; reloading", min(changed), extra={"action": "autoreload"})
        _remove_bytecode(pending)
        return True
    return False


def _loaded_files() -> set[Path]:
    """Return the source files of the imported modules that belong to the user."""
    # vars() avoids the __getattr__ of lazy modules.
    names = (getattr(module, "__dict__", {}).get("__file__") for module in list(sys.modules.values()))
    return _not_installed(name for name in names if isinstance(name, str))


def _not_installed(names: Iterable[str]) -> set[Path]:
    """Return the Python files among `names` that are not part of the standard library, Celeriac or a dependency."""
    skipped = (Path(sysconfig.get_path("stdlib")).resolve(), Path(__file__).resolve().parents[1])
    paths = (Path(name).resolve() for name in names if name.endswith(".py") and _NOT_SOURCE.isdisjoint(name.split("/")))
    return {path for path in paths if not any(map(path.is_relative_to, skipped))}


def _source_folders(root: Path) -> Iterator[Path]:
    """Yield `root` and the folders below it that hold Python files, except hidden ones and virtual environments."""
    yield root
    for folder, below, names in islice(os.walk(root), _FOLDERS_MAX):
        is_environment = "pyvenv.cfg" in names
        below[:] = [name for name in below if not (is_environment or name in _NOT_SOURCE or name.startswith("."))]
        if any(name.endswith(".py") for name in names):
            yield Path(folder)


def _changed_since(paths: Iterable[Path], since: float) -> set[Path]:
    changed: set[Path] = set()
    for path in paths:
        with suppress(OSError):  # it was deleted
            # A time in the future must not count, or the worker would restart again and again.
            if since < path.stat().st_mtime <= time.time():
                changed.add(path)
    return changed


def _syntax_error(path: Path) -> str:
    """Return a description of the file's syntax error, or "" if it has none."""
    try:
        compile(path.read_bytes(), str(path), "exec", dont_inherit=True)
    except (SyntaxError, ValueError) as exc:
        return f"{path}: {exc}"
    except OSError:
        pass  # it was deleted; the next import shows whether that matters
    return ""


def _remove_bytecode(paths: Iterable[Path]) -> None:
    """Remove cached bytecode, which Python would reuse after an edit that kept the size, within the same second."""
    for path in paths:
        with suppress(OSError):
            Path(importlib.util.cache_from_source(str(path))).unlink()
