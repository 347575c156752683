"""The checks of ``celeriac doctor`` that examine what importing the app has set up: methods, serializers and loggers."""

from __future__ import annotations

import importlib
import logging
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

from celeriac._core.model.errors import CeleriacError
from celeriac._core.runtime.libraries import is_library
from celeriac._core.wire.serialization.serializers import BY_CONTENT_TYPE, SERIALIZERS, is_built_in, load_body
from celeriac._settings.addresses import backend_url
from celeriac._settings.result_formats import result_formats
from celeriac._settings.serializers import accepted_content, app_serializer
from celeriac.app.base import Celeriac
from celeriac.cli.commands.doctor.app_checks import location_of_code, location_of_task
from celeriac.cli.commands.doctor.source_checks import Finding, Source

# A sample message body and a sample result, with which the serializers are tested.
_BODY = ([1, "ä"], {"key": [None, 1.5]}, {"callbacks": None, "errbacks": None, "chain": None, "chord": None})
_RECORD = {"status": "SUCCESS", "result": [1, "ä"], "traceback": None, "children": [], "task_id": "id"}
_KOMBU_NAMES = frozenset({"json", "msgpack", "pickle", "yaml"})
"""The serializers that kombu, Celery's messaging library, registers itself."""
_KOMBU_PACKAGES = frozenset({"kombu", "yaml"})
"""Where the functions come from that kombu registers itself."""


def check_loaded(app: Celeriac, tasks: Mapping[str, Any], source: Source, has_shim: bool) -> Iterator[Finding]:
    """Examine an app whose tasks have been imported. `has_shim` tells whether they use the compatibility package."""
    try:
        if has_shim:
            yield from _check_overrides(app)
        yield from _check_round_trips(app, tasks, source)
    except Exception as exc:  # noqa: BLE001 - a wrong setting or backend class, which its own check reports
        yield Finding("note", "app", f"methods and serializers were not all checked: {' '.join(str(exc).split())}")
    yield from _check_kombu_registry(has_shim)
    yield from _check_loggers(has_shim)


def _check_overrides(app: Celeriac) -> Iterator[Finding]:
    """Report the methods of Celery that the project has overridden or replaced, but that Celeriac does not call."""
    check = importlib.import_module("celery._overrides.check")
    for one in check.find_overrides(app, [app.conf["worker_pool"], app.conf["worker_autoscaler"]]):
        location = location_of_code(one.code)
        if one.is_allowed(app):
            yield Finding("warning", "override", str(one), location)
        else:
            text = f"{one}. A worker does not start unless worker_allowed_overrides has {one.name!r}"
            yield Finding("error", "override", text, location)


def _check_round_trips(app: Celeriac, tasks: Mapping[str, Any], source: Source) -> Iterator[Finding]:
    """Encode and decode a message with each serializer that a task uses, and a result."""
    conf = app.conf
    locations = {conf["task_serializer"]: source.location_of("task_serializer")}
    of_libraries: dict[str, Any] = {}
    for task in tasks.values():
        if task.serializer and is_library(task.__module__, _module_of(app)):
            of_libraries.setdefault(task.serializer, task)
        elif task.serializer:
            locations.setdefault(task.serializer, location_of_task(task))

    for name, location in locations.items():
        if fault := _round_trip(app, name, _BODY, accepted_content(conf)):
            yield Finding("error", "serializer", f"a task that is sent with {name!r} cannot run: {fault}", location)

    # A library may define its tasks whether or not the project uses them.
    for name, task in of_libraries.items():
        if name not in locations and (fault := _round_trip(app, name, _BODY, accepted_content(conf))):
            text = f"the task {task.name} of a library is sent with {name!r}; if you use it, it cannot run: {fault}"
            yield Finding("warning", "serializer", text, location_of_task(task))

    formats = result_formats(conf)
    if backend_url(conf) == "disabled":
        return
    if fault := _round_trip(app, formats.written, _RECORD, formats.accepted):
        text = f"a result that is stored with {formats.written!r} cannot be read: {fault}"
        yield Finding("error", "serializer", text, source.location_of("result_serializer"))


def _module_of(app: Celeriac) -> str:
    """Return the package or the top-level module that has created the app, or "" if that is unknown."""
    origin = app.conf.app_origin
    return "" if origin is None else origin.package or Path(origin.path).stem


def _round_trip(app: Celeriac, name: str, value: Any, accept: Collection[str]) -> str | None:
    """Return why a value does not arrive as it was sent, or None if it does."""
    try:
        serializer = app_serializer(app.conf, name)
        data = serializer.dumps(value)
        received = load_body(data, serializer.content_type, serializer.content_encoding, accept=accept)
    except CeleriacError as exc:
        return str(exc)
    return None if _plain(received) == _plain(value) else f"{value!r} is decoded as {received!r:.200}"


def _plain(value: Any) -> Any:
    """Return the value with lists in place of tuples, which a serializer need not tell apart."""
    if isinstance(value, Mapping):
        return {key: _plain(item) for key, item in value.items()}
    return [_plain(item) for item in value] if isinstance(value, (list, tuple)) else value


def _check_kombu_registry(has_shim: bool) -> Iterator[Finding]:
    """Name the registrations with kombu that have no effect, or that replace a built-in decoder.

    kombu selects a decoder by content type, and keeps only the last one that was registered for a type. One of kombu's
    own names is therefore skipped unless the program has registered it again, with a decoder that is still in use.
    """
    registry = getattr(sys.modules.get("kombu.serialization"), "registry", None)
    if registry is None:
        return

    built_in_types = {one.content_type for one in SERIALIZERS.values() if is_built_in(one)} | {"application/json"}
    for name, content_type in registry.name_to_type.items():
        decoder: Callable[..., Any] | None = registry._decoders.get(content_type)  # noqa: SLF001 - nothing public tells it
        is_kombus = (getattr(decoder, "__module__", None) or "").partition(".")[0] in _KOMBU_PACKAGES
        is_last = registry.type_to_name.get(content_type) == name
        if name in _KOMBU_NAMES and (is_kombus or not is_last):
            continue

        location = None if is_kombus else location_of_code(getattr(decoder, "__code__", None))
        # `reader` is the serializer with which Celeriac decodes this content type. If it is not a built-in one, the
        # program has registered it with Celeriac too, either directly or through the compatibility package.
        reader = BY_CONTENT_TYPE.get(content_type)
        is_applied = reader is not None and not is_built_in(reader)
        if has_shim and is_applied and content_type in built_in_types:
            text = f"the decoder of {name!r} reads all {content_type}, also what other serializers have written"
            yield Finding("note", "serializer", text, location)
        elif not has_shim and not is_applied:
            text = f"the serializer {name!r} is registered with kombu, which has no effect on tasks"
            fix = "use celeriac.serialization, or the compatibility package"
            yield Finding("warning", "serializer", f"{text}; {fix}", location)


def _check_loggers(has_shim: bool) -> Iterator[Finding]:
    """Report the loggers to which the project has added a handler, but to which the worker logs nothing.

    Without the compatibility package, those are the loggers under ``celery``, except the tasks' own. With the package,
    the worker logs to the loggers of Celery in `written`, and no longer to ``celeriac``.
    """
    written = importlib.import_module("celery._patches.loggers").WRITTEN if has_shim else ()
    for name, logger in sorted(logging.root.manager.loggerDict.items()):
        is_celerys = name.partition(".")[0] == "celery"
        if not isinstance(logger, logging.Logger) or not (is_celerys or (has_shim and name == "celeriac")):
            continue
        has_handler = any(not isinstance(handler, logging.NullHandler) for handler in logger.handlers)
        # Records propagate, so a logger also gets them if it is an ancestor of one in `written`.
        gets_records = name.startswith("celery.task.") or any(f"{one}.".startswith(f"{name}.") for one in written)
        if has_handler and not gets_records:
            instead = "celery, celery.worker or celery.app.trace" if has_shim else "celeriac or celeriac.task"
            text = f"the logger {name} has a handler, but gets none of the worker's records; use {instead}"
            yield Finding("warning", "logging", text)
