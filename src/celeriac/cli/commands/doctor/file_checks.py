"""The check of ``celeriac doctor`` for stores whose files other users of the machine can read."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from celeriac._core.model.errors import CeleriacError
from celeriac._core.system.files import is_world_readable
from celeriac._settings import Settings
from celeriac._settings.addresses import backend_url, blob_folder, broker_url, database_file
from celeriac.cli.commands.doctor.source_checks import Finding


def check_file_modes(conf: Settings) -> Iterator[Finding]:
    """Name each SQLite file and blob directory that is open to all users. That is harmless in a container, so it is a note."""
    for path in dict.fromkeys(_store_paths(conf)):
        with suppress(OSError):  # it does not exist yet
            if path is not None and is_world_readable(path):
                text = (
                    f"every user of this machine can read the arguments and results in {path}; close its directory "
                    "with `chmod o-rwx`, or create it under the umask 007"
                )
                yield Finding("note", "setting", text)


def _store_paths(conf: Settings) -> Iterator[str | None]:
    yield blob_folder(conf)
    with suppress(CeleriacError, ValueError):  # other checks report a wrong URL
        for url in (broker_url(conf), backend_url(conf), conf["state_backend"], conf["task_blob_store"]):
            if isinstance(url, str) and "://" in url:
                yield database_file(url.removeprefix("db+"), conf.resolve_path())
