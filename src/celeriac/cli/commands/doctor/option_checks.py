"""The checks of ``celeriac doctor`` for options without effect: of the stores and of the tasks."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from celeriac.app.base import Celeriac
from celeriac.app.task_options import find_ineffective_task_options
from celeriac.cli.commands.doctor.app_checks import place_of_task
from celeriac.cli.commands.doctor.attribute_checks import check_attributes
from celeriac.cli.commands.doctor.source_checks import Finding, Level, Source
from celeriac.model.errors import CeleriacError
from celeriac.model.tolerance import get_converter
from celeriac.settings.adapters import find_ineffective_options, make_entities
from celeriac.settings.harmless import is_harmless

_PRIORITY_MAX = 9
"""The highest priority that every queue accepts."""


def check_options(app: Celeriac, tasks: Mapping[str, Any], source: Source) -> Iterator[Finding]:
    """Report the options that a worker would warn of, and the harmless ones as notes. It does not connect."""
    with suppress(CeleriacError):  # a wrong URL, which the check of the settings reports
        for what, advice in (*app._celeriac.settings_outside_namespace(), *find_ineffective_options(app.conf)):
            level: Level = "note" if is_harmless(what) else "warning"
            yield Finding(level, "setting", f"{what} has no effect: {advice}", source.place_of(what.split()[-1]))
    for task in tasks.values():
        cls = task.__class__
        # Only the decorator's options are known to be meant as options.
        options = vars(cls).get("__task_options__", {})
        for name, advice in find_ineffective_task_options(cls.__base__, task.run, options):
            yield Finding("warning", "habit", f"task {task.name}: {name} has no effect: {advice}", place_of_task(task))
    yield from check_attributes(tasks)


def check_values(app: Celeriac, tasks: Mapping[str, Any], source: Source) -> Iterator[Finding]:
    """Report the values that the compatibility package has warned of, and tasks whose priority is out of range."""
    converter = get_converter()
    if converter is not None:
        for text, name in tuple(converter.warnings.items()):
            yield Finding("warning", "setting", text, source.place_of(name))
    for task in tasks.values():
        priority = inspect.getattr_static(task, "priority", None)  # its default would load the result backend
        with suppress(CeleriacError):  # a wrong URL or queue, which other checks report
            if isinstance(priority, int) and priority > (
                highest := _highest_priority(app, task._celeriac.usual_queue())
            ):
                text = f"task {task.name}: priority={priority} is out of range for its queue; use 0 to {highest}"
                yield Finding("warning", "habit", text, place_of_task(task))


def _highest_priority(app: Celeriac, queue: str | None) -> int:
    of_broker = app._celeriac.router().priority_max
    if queue is None or of_broker <= _PRIORITY_MAX:
        return of_broker
    declared = make_entities(app.conf).queue(queue).arguments.get("x-max-priority")
    return max(_PRIORITY_MAX, int(declared or 0))
