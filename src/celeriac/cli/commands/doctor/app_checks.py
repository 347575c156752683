"""The checks of ``celeriac doctor`` that need the app: its settings, its servers and its queues."""

from __future__ import annotations

import inspect
import sysconfig
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any

from celeriac._core.model.calls.policy import TaskPolicy
from celeriac._core.model.errors import (
    AccessDenied,
    BackendUnavailable,
    BrokerRejected,
    BrokerUnavailable,
    CeleriacError,
)
from celeriac._core.model.marks.internal_tasks import BUILT_IN_PREFIXES
from celeriac._core.model.stores.urls import mask_url
from celeriac._core.rules.options import ADDRESS, nearest, override_route
from celeriac._settings.addresses import backend_url, broker_url, is_same_server
from celeriac._settings.default_broker import URL_PARTS, is_used_part
from celeriac._settings.defaults import SETTINGS
from celeriac._settings.entities import make_entities
from celeriac._settings.harmless import is_harmless
from celeriac._settings.near_misses import find_near_misses
from celeriac._settings.upgrade import DIFFERENCES, review
from celeriac.app.base import Celeriac
from celeriac.cli.commands.doctor.source_checks import (
    NOT_LITERAL,
    Assignment,
    Finding,
    Level,
    Location,
    Source,
    setting_name,
)
from celeriac.cli.failure import EXIT_USAGE, CommandError, to_command_error
from celeriac.cli.find_app import cwd_in_path
from celeriac.cli.invocation import Invocation, load_app

if TYPE_CHECKING:
    from celeriac.app.task import Task

_VERDICTS: dict[str, tuple[Level, str]] = {
    "refused": ("error", "{1}"),
    "later": ("warning", "{0} has no effect yet ({1}); remove it if you can do without"),
    "moot": ("warning", "{0} has no effect: {1}"),
    "harmless": ("note", "{0} is not needed: {1}"),
}
"""The level and the text of a finding, by the verdict that `review` gives on a setting.

``refused`` means that the app does not start with the setting, ``later`` that it is not implemented yet, and ``moot``
that Celeriac does not need it. ``harmless`` is not a verdict of `review`: `_review` uses it for a moot setting whose
lack of effect harms nobody. In the text, ``{0}`` is the setting's name and ``{1}`` the explanation.
"""
_SPELLED_OUT = ("task_acks_late", "broker_url")
"""The settings whose default differs from Celery's in a way that affects every task.

Each gets a note of its own. The other settings with a different default are listed by name in one note.
"""


class Loaded:
    """The app with its tasks, as far as it can be imported."""

    def __init__(self, invocation: Invocation) -> None:
        self.app: Celeriac | None = None
        """The app, or None if none was named or its settings could not be read.

        If ``-A`` names an app of the real Celery, this is a new Celeriac app with the same settings.
        """
        self.is_celery = False
        """Whether ``-A`` names an app of the real Celery. `tasks` then holds Celery's task objects."""
        self.settings: dict[str, Any] | None = None
        """The settings that the app was given, or None if they could not be read."""
        self.tasks: Mapping[str, Any] = {}
        self.failure: Finding | None = None
        """The error of the import, if it has failed. `app` is still set if only the import of the tasks has failed."""

        if invocation.names_app:
            try:
                with cwd_in_path():
                    self._load(invocation)
            except (Exception, SystemExit) as exc:
                if isinstance(exc, CommandError) and exc.exit_code == EXIT_USAGE:
                    raise
                self.failure = _import_failure(exc)
                if self.settings is None:
                    self.app = None  # each use of its settings would raise again

    def _load(self, invocation: Invocation) -> None:
        try:
            self.app = load_app(invocation)
        except CommandError as exc:
            # If an app of the real Celery was found instead, the cause is an `AppNotFound` that holds that app.
            theirs = getattr(exc.__cause__, "celery_app", None)
            if theirs is None:
                raise

            self.is_celery = True
            theirs.loader.import_default_modules()
            given = set(map(setting_name, theirs.conf.table(censored=False)))
            # Here `NOT_LITERAL` only stands for a setting that the app does not have under that name.
            values = {name: theirs.conf.get(name, NOT_LITERAL) for name in given & SETTINGS.keys()}
            self.settings = {name: value for name, value in values.items() if value is not NOT_LITERAL}
            self.app = Celeriac(changes=self.settings, set_as_current=False)
            self.tasks = theirs.tasks
        else:
            self.settings = self.app.conf.without_defaults()
            self.tasks = self.app._celeriac.load_tasks()


def _import_failure(error: BaseException) -> Finding:
    """Describe the error at the last line that belongs neither to Celery, Celeriac nor the standard library."""
    while isinstance(error, (CommandError, CeleriacError)) and error.__cause__ is not None:
        error = error.__cause__

    library = sysconfig.get_path("stdlib")
    locations = [
        Location(frame.f_code.co_filename, line)
        for frame, line in traceback.walk_tb(error.__traceback__)
        if frame.f_globals.get("__name__", "").partition(".")[0] not in {"celery", "celeriac"}
        and (not frame.f_code.co_filename.startswith(("<", library)) or "-packages" in frame.f_code.co_filename)
    ]

    text = f"the app cannot be loaded: {type(error).__name__}: {' '.join(str(error).split())}"
    if isinstance(error, ImportError) and (error.name or "").partition(".")[0] == "celeriac":
        text += ". If Celery has this name, import it from celery, and install the compatibility package"
    return Finding("error", "app", text, locations[-1] if locations else None)


def check_settings(loaded: Loaded, source: Source) -> Iterator[Finding]:
    """Review the app's settings or, if it cannot be loaded, the literal values in the project's files."""
    written = [one for one in source.assignments if one.is_setting]
    for one in written:
        yield from _misspelled(one.name, one.location)

    if loaded.settings is None:
        for _, in_file in groupby(written, key=lambda one: one.location.file):
            literal = {one.name: one for one in in_file if one.value is not NOT_LITERAL and not _names_class(one)}
            locations = {name: one.location for name, one in literal.items()}
            yield from _review({name: one.value for name, one in literal.items()}, locations.get)
        return

    # `URL_PARTS` are settings such as `broker_host`, which the review reports as having no effect. They do have one in
    # an app that names its broker only through them, so they are not reviewed in that case.
    used_parts = {name for name in URL_PARTS if loaded.app is not None and is_used_part(loaded.app.conf, name)}
    reviewed = {name: value for name, value in loaded.settings.items() if name not in used_parts}
    yield from _review(reviewed, source.location_of)

    # Look for misspelled names among the app's settings too, except those that `_misspelled` has reported above.
    reported = {one.name for one in written if nearest(one.name, SETTINGS)}
    for name, advice in find_near_misses(sorted(loaded.settings.keys() - reported), loaded.settings):
        yield Finding("warning", "setting", f"{name} is {advice}", source.location_of(name))

    if loaded.app is not None and _comes_from_celery(loaded, source):
        yield from _differing_defaults(loaded.app.conf, loaded.settings)


def _comes_from_celery(loaded: Loaded, source: Source) -> bool:
    """Return whether the project may rely on Celery's defaults. One that was written for Celeriac does not."""
    has_shim_app = loaded.app is not None and loaded.app._celeriac.follows_celery
    return loaded.is_celery or has_shim_app or source.names_celery_class


def _names_class(one: Assignment) -> bool:
    """Return whether this selects a result backend by its path, which cannot be checked without importing the project."""
    return one.name == "result_backend" and "." in str(one.value).partition("://")[0]


def _misspelled(name: str, location: Location | None) -> Iterator[Finding]:
    if name not in SETTINGS and (meant := nearest(name, SETTINGS)):
        yield Finding("warning", "setting", f"{name} is not a setting; did you mean {meant}?", location)


def _review(given: Mapping[str, Any], location_of: Callable[[str], Location | None]) -> Iterator[Finding]:
    for one in review({name: value for name, value in given.items() if name in SETTINGS}).findings:
        if one.verdict in _VERDICTS and one.value != SETTINGS[one.name].default:
            is_note = one.verdict == "moot" and is_harmless(one.name)
            level, text = _VERDICTS["harmless" if is_note else one.verdict]
            yield Finding(level, "setting", text.format(one.name, one.explanation), location_of(one.name))


def _differing_defaults(conf: Mapping[str, Any], given: Mapping[str, Any]) -> Iterator[Finding]:
    """Yield notes on the settings that the app leaves at a default which differs from Celery's."""
    # A setting that the app was not given may still have been changed, by the environment or by the compatibility
    # package. Its value is therefore compared with the default too.
    differences = [one for one in DIFFERENCES if one.name not in given and conf[one.name] == SETTINGS[one.name].default]
    # With `broker_in_file` off, the default broker is Celery's, so there is no difference to report. The same holds
    # below for `result_in_broker` and the default result backend.
    if not conf["broker_in_file"]:
        differences = [one for one in differences if one.name != "broker_url"]

    for one in differences:
        if one.name in _SPELLED_OUT:
            text = (
                f"{one.name} is not set. In Celery: {one.celery}. Here: {one.here}. To match, set it to {one.as_celery}"
            )
            yield Finding("note", "setting", text)

    others = {one.name for one in differences} - {
        *_SPELLED_OUT,
        *([] if conf["result_in_broker"] else ["result_backend"]),
    }
    if others:
        text = f"other defaults differ from Celery's: {', '.join(sorted(others))}; see the guide Settings"
        yield Finding("note", "setting", text)


def check_servers(app: Celeriac, tasks: Mapping[str, Any], source: Source, timeout_s: float) -> Iterator[Finding]:
    """Connect as a starting worker does, and ask the workers which queues they consume."""
    if file := app._celeriac.operations.servers.missing_database():
        yield Finding("note", "server", f"servers and queues were not checked: the database {file} does not exist yet")
        return

    # Both checks are generators. They run only at the `yield from`, where their errors are caught.
    for url, findings in (
        (broker_url(app.conf), _check_broker(app, tasks, source, timeout_s)),
        (backend_url(app.conf), _check_backend(app)),
    ):
        try:
            yield from findings
        except CeleriacError as exc:
            # Any other error names its own fix.
            hint = f". {to_command_error(exc).hint}" if isinstance(exc, (BrokerUnavailable, BackendUnavailable)) else ""
            yield Finding("error", "server", _about(url, f"{exc}{hint}"))
        except Exception as exc:  # noqa: BLE001 - the class of a result backend may be anyone's
            yield Finding("error", "server", _about(url, f"{type(exc).__name__}: {exc}"))


def _about(url: Any, text: str) -> str:
    shown = mask_url(str(url))
    return " ".join((text if shown in text else f"{shown}: {text}").split())


def _warnings(notices: Iterable[str], url: Any) -> list[Finding]:
    return [Finding("warning", "server", _about(url, notice)) for notice in notices]


def _check_backend(app: Celeriac) -> Iterator[Finding]:
    notices = app._celeriac.operations.servers.check_backend()
    url = backend_url(app.conf)
    if notices and not is_same_server(url, broker_url(app.conf)):
        yield from _warnings(notices, url)


def _check_broker(app: Celeriac, tasks: Mapping[str, Any], source: Source, timeout_s: float) -> Iterator[Finding]:
    """Check the broker, the calls that it does not support, and that each queue in use is valid and has a worker."""
    queues: dict[str, Location | None] = {}
    yield from _find_queues(app, tasks, source, queues)

    with closing(app._celeriac.operations) as operations:
        if not operations.servers.broker_facts().shared:
            return  # the broker exists only in this process, so there is no server and no worker to ask
        yield from _warnings(operations.servers.check_broker(), broker_url(app.conf))

        for risk in operations.servers.loss_risks(_policies_of(tasks)):
            yield Finding("error" if risk.is_refused else "warning", "server", risk.text)

        if not operations.servers.has_transactions():
            text = "this broker refuses transaction=; use PostgreSQL or MySQL, or send the task after the commit"
            yield from (Finding("warning", "server", text, location) for location in source.transactions)
        if not operations.servers.broker_facts().admin_sees_all:
            text = (
                "this broker cannot list delayed tasks, so scheduled() returns none; to send a task only once, use "
                "unique_for, and to cancel it later, store its id"
            )
            yield from (Finding("warning", "server", text, location) for location in source.delayed_listings)

        for queue, location in list(queues.items()):
            try:
                operations.queues.check_name(queue)
                operations.queues.check_rights(queue)
            except BrokerRejected as exc:
                use = "used" if isinstance(exc, AccessDenied) else "consumed"
                yield Finding("error", "queue", f"the queue {queue} cannot be {use}: {exc}", location)
                del queues[queue]
        if operations.servers.can_administer() and queues:
            operations.queues.list(list(queues))  # called only to raise if the right to read the queues is missing

        yield from _check_foreign_state(app)
        idle = operations.workers.unconsumed(queues, timeout_s=timeout_s)

    if idle is None:
        yield Finding("note", "queue", "queues were not checked: remote control is off, or a worker did not answer")
    elif len(idle) == len(queues) > 1:
        yield Finding(
            "warning", "queue", f"no worker consumes any queue; start workers for -Q {','.join(sorted(idle))}"
        )
    else:
        for queue in idle:
            text = f"no worker consumes the queue {queue}; start one with -Q {queue}"
            if queue == app.conf["task_default_queue"] and queue not in source.queues:
                text += " if a task is sent without a queue"
            yield Finding("warning", "queue", text, queues[queue])


def _policies_of(tasks: Mapping[str, Any]) -> list[TaskPolicy]:
    policies: list[TaskPolicy] = []
    for task in tasks.values():
        if hasattr(task, "_celeriac"):  # before the switch, the tasks are Celery's
            with suppress(CeleriacError, TypeError, ValueError, NotImplementedError):  # its own check reports an option
                policies.append(task._celeriac.policy)
    return policies


def _check_foreign_state(app: Celeriac) -> Iterator[Finding]:
    """Report state that a change of broker may have left behind, and state that belongs to other brokers.

    The state store keeps state, such as revocations and pauses, under the identity of a broker. This app does not see
    the state that is stored under another identity.
    """
    try:
        for warning in app._celeriac.operations.health.of_state():
            is_refused = bool(app._celeriac.operations.servers.state_refusal())
            yield Finding("error" if is_refused else "warning", "state", warning.text)
        states = app._celeriac.operations.servers.foreign_state()
    except (CeleriacError, NotImplementedError) as exc:
        yield Finding("note", "state", f"the state of other brokers was not checked: {exc}")
        return
    for state in states:
        subject = f"the state store has {' and '.join(state.contents)} under {state.identity!r}"
        remedy = f"set state_namespace to that name to reach them, or delete the keys that contain {state.key_prefix!r}"
        yield Finding("note", "state", f"{subject}, which is not this broker. If no app uses it any more, {remedy}")


def _find_queues(
    app: Celeriac, tasks: Mapping[str, Any], source: Source, queues: dict[str, Location | None]
) -> Iterator[Finding]:
    """Add the queues of tasks, calls, the schedule and `task_queues` to `queues`, and yield the routes that are invalid."""
    router = app._celeriac.router()
    # Each use is a task's name, the options that address it, and its location. The name is empty for a call or a periodic
    # task, so that no route is looked up for those.
    uses: list[tuple[str, Mapping[str, Any], Location | None]] = [
        (name, {key: getattr(task, key) for key in ADDRESS if getattr(task, key, None)}, location_of_task(task))
        for name, task in tasks.items()
        if not name.startswith(BUILT_IN_PREFIXES)
    ]
    uses += [("", {"queue": queue}, location) for queue, location in source.queues.items()]
    for entry in (app.conf["beat_schedule"] or {}).values():
        if isinstance(entry, Mapping) and (entry.get("options") or {}).get("queue"):
            uses.append(("", entry["options"], source.location_of("beat_schedule")))

    for name, own, location in uses:
        try:
            # A router that is a function needs the arguments of a call.
            options = override_route(router.route(name) if name and router.is_static else {}, own)
            if options.get("queue") or (router.is_static and not options.get("exchange")):
                queue = router.queue_of(options)
                if queue == router.undeclared_default:  # no error, because each call may name a queue
                    text = f"a call of {name} without a queue raises: {router.describe_undeclared(queue)}"
                    yield Finding("warning", "queue", text, location)
                else:
                    queues.setdefault(queue, location)
        except (CeleriacError, TypeError, ValueError, NotImplementedError) as exc:
            yield Finding("error", "queue", str(exc), location)

    # A call may name any declared queue, in a way that the source does not show.
    if app.conf["task_queues"]:
        for name in make_entities(app.conf).names():
            queues.setdefault(name, source.location_of("task_queues"))


def location_of_task(task: Task[Any, Any]) -> Location | None:
    """Return where a task's function is defined, if that is in a file."""
    return location_of_code(getattr(inspect.unwrap(task.run), "__code__", None))


def location_of_code(code: Any) -> Location | None:
    """Return where a code object begins, if there is one and it comes from a file."""
    return Location(code.co_filename, code.co_firstlineno) if code and Path(code.co_filename).exists() else None
