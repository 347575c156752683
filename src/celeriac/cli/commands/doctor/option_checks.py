"""The checks of ``celeriac doctor`` for options without effect: of the stores and of the tasks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from celeriac.app.base import Celeriac
from celeriac.app.task_options import find_ineffective_task_options
from celeriac.cli.commands.doctor.app_checks import place_of_task
from celeriac.cli.commands.doctor.source_checks import Finding, Level, Source
from celeriac.model.errors import CeleriacError
from celeriac.settings.adapters import find_ineffective_options
from celeriac.settings.harmless import is_harmless


def check_options(app: Celeriac, tasks: Mapping[str, Any], source: Source) -> Iterator[Finding]:
    """Report the options that a worker would warn of, and the harmless ones as notes. It does not connect."""
    with suppress(CeleriacError):  # a wrong URL, which the check of the settings reports
        for what, advice in (*app.settings_outside_namespace(), *find_ineffective_options(app.conf)):
            level: Level = "note" if is_harmless(what) else "warning"
            yield Finding(level, "setting", f"{what} has no effect: {advice}", source.place_of(what.split()[-1]))
    for task in tasks.values():
        cls = task.__class__
        # Only the decorator's options are known to be meant as options.
        options = vars(cls) if "__wrapped__" in vars(cls) else {}
        for name, advice in find_ineffective_task_options(cls.__base__, task.run, options):
            yield Finding("warning", "habit", f"task {task.name}: {name} has no effect: {advice}", place_of_task(task))
