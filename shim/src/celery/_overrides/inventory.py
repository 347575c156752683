"""The methods that Celery calls and Celeriac never does.

``missing.txt`` has those that the classes here lack; `scripts/celery_methods.py` writes it from an installed Celery. The
tables below have those that exist. `tests/shim/test_overrides.py` checks both. A class is given as ``module:Class``, and
names are separated by white space.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Mapping
from functools import cache
from pathlib import Path

NEVER_CALLED = {
    "celeriac.app.base:Celeriac": "connection_or_acquire producer_or_acquire",
    "celeriac.app.task:Task": "_get_exec_options signature_from_request",
    "celeriac.canvas.primitives:chain": "unchain_tasks",
    "celeriac.result.backend:ResultStore": """chord_error_from_stack ensure_chords_allowed fail_from_current_stack
        get_many iter_native process_cleanup wait_for wait_for_pending add_pending_result remove_pending_result""",
    "celeriac.result:AsyncResult": "_get_task_meta _maybe_set_cache _set_cache",
    "celeriac.result:ResultSet": "_failed_join_report",
    "celeriac.schedules:crontab": "remaining_delta",
    "celeriac.worker.request:Request": "send_event terminate",
    "celeriac.worker.bootsteps.controller:WorkerConsumer": """connect connection_for_read connection_for_write
        ensure_connected reset_rate_limits""",
    "celery.app.amqp:AMQP": "TaskConsumer",
    "celery.app.amqp:Router": "expand_destination lookup_route",
    "celery.app.base:Celery": "connection_for_read connection_for_write type_checker",
    "celery.backends.database:DatabaseBackend": "ResultSession",
    "celery.backends.database.session:SessionManager": "create_session get_engine invalidate prepare_models session_factory",
    "celery.fixups.django:DjangoWorkerFixup": "close_cache close_database",
    "celery.loaders.default:Loader": "setup_settings",
}
"""Methods that exist for programs to call, and with which Celery does work that Celeriac does without them."""

ONLY_IN_SUBCLASSES = {
    "celeriac._core.pools.custom:BasePool": "apply_async on_apply on_close on_start on_stop start stop",
    "celery.app.amqp:AMQP": "Router as_task_v2 create_task_message send_task_message",
    "celery.app.amqp:Router": "route",
    "celery.app.log:Logging": "_configure_logger setup setup_handlers setup_logging_subsystem setup_task_loggers",
}
"""Methods that are called only if the app selects a subclass, so replacing them in the class itself has no effect."""

NOT_NEEDED_BY_STORES = frozenset({
    "add_to_chord", "apply_chord", "_apply_chord_incr", "on_chord_part_return", "set_chord_size", "incr", "expire",
    "add_pending_result", "remove_pending_result", "get_many", "iter_native", "mget", "wait_for", "wait_for_pending",
    "ensure_chords_allowed",
})  # fmt: skip
"""What the backend for a new store implements so that Celery can wait and count chords. Celeriac does both itself."""

FOR_PROGRAMS = """
    _get_app _isdst _parents _strip_prefix add_arc add_around add_compat add_edge alive_workers append_to_list_option
    arm_alarm assert_task_state_from_result black blue config_from_cmdline cyan default_dispatcher either filter_types
    find_value_for_key flush_routes fromutc get_by_parts get_default get_group_meta get_key_for_chord get_state green
    instantiate is_cached itertasks join_native magenta mark_as_retry mark_as_revoked periodic pop_request
    prepare_persistent push_request remark reprcall reset_alarm retry_over_time reverse rusage set_default set_immutable
    set_quit setup_queues stamp_links subtask successful supported task_result_exists task_types then to_dot topsort
    uses_utc_timezone value_set_for white
"""
"""Methods that no code here names, and whose override has its effect where a program or a library calls it."""


def loaded(table: Mapping[str, str]) -> dict[type, frozenset[str]]:
    """Return a table by class, without the classes that have not been imported."""
    found = {}
    for path, names in table.items():
        module, _, name = path.partition(":")
        cls = vars(sys.modules[module]).get(name) if module in sys.modules else None
        if cls is not None:
            found[cls] = frozenset(names.split())
    return found


@cache
def missing() -> dict[str, str]:
    """Return the table of the methods that the classes lack."""
    lines = Path(__file__).with_name("missing.txt").read_text(encoding="utf-8").splitlines()
    return dict(line.split(" ", 1) for line in lines)


def uncalled_by_class() -> dict[type, set[str]]:
    """Return the uncalled methods of each imported class that has any, without the inherited ones."""
    found: defaultdict[type, set[str]] = defaultdict(set)
    for table in (missing(), NEVER_CALLED):
        for cls, names in loaded(table).items():
            found[cls] |= names
    return dict(found)


def uncalled_methods(cls: type) -> set[str]:
    """Return the uncalled methods of a class, including the inherited ones."""
    return {name for base, names in uncalled_by_class().items() if base in cls.__mro__ for name in names}
