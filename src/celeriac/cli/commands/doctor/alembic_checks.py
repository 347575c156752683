"""The check of ``celeriac doctor`` for migrations that would drop the tables of tasks and results."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from celeriac._core.model.errors import CeleriacError
from celeriac._settings import Settings
from celeriac._settings.addresses import configured_store_names
from celeriac.cli.commands.doctor.source_checks import Finding, Level, Location

_OUR_FILTER = re.compile(rb"^[^#\n]*celeriac\.contrib(\.| import )alembic", re.MULTILINE)
_ANY_FILTER = re.compile(rb"""^[^#\n]*\binclude_(name|object)["'\] ]*[=:]""", re.MULTILINE)
_ADVICE = (
    "if Alembic manages the database of the tasks or results, its autogenerate drops their tables; import include_name "
    "from celeriac.contrib.alembic, and pass include_name=include_name to context.configure"
)


def check_alembic(conf: Settings, files: Iterable[Path]) -> Iterator[Finding]:
    """Suggest the filter for each ``env.py`` of Alembic that lacks it, if the app has tables in a database."""
    with suppress(CeleriacError, OSError):  # other checks report a wrong URL and an unreadable file
        stores = configured_store_names(conf)
        if stores.isdisjoint({"sql", "sqlite"}):
            return
        for file in (each for each in files if each.name == "env.py"):
            text = file.read_bytes()
            before, call, _ = text.rpartition(b"context.configure(")
            has_filter = _ANY_FILTER.search(text)
            if call and not (has_filter and _OUR_FILTER.search(text)):
                # The project's own filter may suffice, and a SQLite store rarely shares its file.
                level: Level = "warning" if "sql" in stores and not has_filter else "note"
                yield Finding(level, "habit", _ADVICE, Location(str(file), before.count(b"\n") + 1))
