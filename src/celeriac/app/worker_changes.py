"""The comparison of a starting worker's configuration with a later one.

A worker builds its configuration after `celeryd_init`, but the program may change settings until `celeryd_after_setup`.
So that no such change is lost in silence, the worker then builds a second configuration from the same options. It
follows a difference in one of the fields in `_FOLLOWED`, and warns of any other.

A field is named by its path in `WorkerConfig`, such as ``policy.crash_limit``.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from copy import copy
from operator import attrgetter
from typing import Any

from msgspec.structs import replace

from celeriac._settings import Settings
from celeriac._settings.defaults import SETTINGS
from celeriac.worker.config import WorkerConfig

_FOLLOWED = (
    # Results. `hidden` depends on whether they are encrypted.
    "results",
    "policy.records_describe_call",
    "hidden",
    # Remote control. With `mingle`, the worker asks the others for their revoked tasks.
    "control_name",
    "events.mingle",
)
_POOL = "worker_pool worker_concurrency worker_async_slots"
_START = "worker_start worker_pool_start_method"
_RETRIES = "broker_connection_retry broker_connection_max_retries"
_SETTINGS_BY_FIELD: Mapping[str, str] = {
    "added_async_slots": _POOL,
    "added_threads": _POOL,
    "adds_pools": _POOL,
    "announces_warnings": "warning_mail_to warning_webhook_url",
    "autoscaler": "worker_autoscaler",
    "events.exchange": "event_exchange",
    "events.task_events": "worker_send_task_events",
    "grace_s": "worker_shutdown_grace_s",
    "hijack_root_logger": "worker_hijack_root_logger",
    "history": "worker_task_history task_history_expires_s task_history_runs_max",
    "lease_s": "worker_lease_s",
    "log_color": "worker_log_color",
    "log_date_format": "worker_log_datefmt",
    "log_format": "worker_log_format",
    "log_json": "worker_log_json",
    "log_lines_max": "task_log_lines_max",
    "mails_failures": "error_mail_to",
    "memory_per_child_max_kib": "worker_max_memory_per_child",
    "outage_max_s": _RETRIES,
    "policy.crash_limit": "task_crash_limit",
    "policy.pools": f"{_POOL} {_START}",
    "policy.prefetch_multiplier": "worker_prefetch_multiplier",
    "policy.soft_time_limit_s": "task_soft_time_limit",
    "policy.task_unknown": "task_unknown",
    "policy.time_limit_s": "task_time_limit",
    "policy.unfit_wait_s": "task_unfit_wait_s task_unknown",
    "pool_restarts": "worker_pool_restarts",
    "probes": "worker_http_port worker_http_host worker_http_stall_s",
    "queues": "task_queues task_default_queue worker_direct",
    "redirect_stdouts": "worker_redirect_stdouts",
    "redirect_stdouts_level": "worker_redirect_stdouts_level",
    "release": "worker_release",
    "soft_grace_s": "worker_soft_shutdown_timeout",
    "spawns_all": _START,
    "start": _START,
    "startup_outage_max_s": f"{_RETRIES} broker_connection_retry_on_startup",
    "state_db": "worker_state_db",
    "task_log_date_format": "worker_task_log_datefmt worker_log_datefmt",
    "task_log_format": "worker_task_log_format",
    "task_stats": "worker_task_stats",
    "tasks_per_child_max": "worker_max_tasks_per_child",
}
"""The settings from which each other field is made, so that a warning can name them. The first is the main one."""
_RESULT_SETTINGS = tuple(name for name in SETTINGS if name.startswith("result_"))
_NESTED = ("events", "policy")
"""The fields whose own fields are compared one by one."""


class FirstConfig:
    """The configuration that a worker has built after `celeryd_init`, before anything was assigned to the worker.

    Args:
        config: That configuration.
        conf: The settings from which it was built.
    """

    def __init__(self, config: WorkerConfig, conf: Settings) -> None:
        self.config = config
        self._conf = conf
        names = [*" ".join(_SETTINGS_BY_FIELD.values()).split(), *_RESULT_SETTINGS]
        self._values = {name: _snapshot(conf[name]) for name in names}

    def has_other_result_settings(self) -> bool:
        """Return whether a ``result_`` setting has changed since the first configuration."""
        return any(map(self._has_changed, _RESULT_SETTINGS))

    def follow(self, later: WorkerConfig, current: WorkerConfig) -> WorkerConfig:
        """Return `current` with those of the followed fields in which `later` differs from the first configuration."""
        for path in _FOLLOWED:
            read = attrgetter(path)
            if read(later) != read(self.config):
                current = _with_field(current, path, read(later))
        return current

    def ignored_settings(self, later: WorkerConfig, current: WorkerConfig) -> list[str]:
        """Return the names of the settings for the fields in which `later` differs from both this and `current`."""
        ignored: set[str] = set()
        for path in _field_paths(later):
            read = attrgetter(path)
            if path in _FOLLOWED or read(later) in (read(self.config), read(current)):
                continue

            names = _SETTINGS_BY_FIELD.get(path, path).split()
            changed = [name for name in names if self._has_changed(name)]
            # If none was changed, the default of the main one was. That of `worker_lease_s` depends on the broker.
            ignored.update(changed or names[:1])
        return sorted(ignored)

    def _has_changed(self, name: str) -> bool:
        return name in self._values and bool(self._conf[name] != self._values[name])


def _snapshot(value: object) -> object:
    """Return a value that stays as it is if `value` is changed in place."""
    return copy(value) if isinstance(value, (list, dict, set)) else value


def _field_paths(config: WorkerConfig) -> Iterator[str]:
    for name in config.__struct_fields__:
        if name in _NESTED:
            yield from (f"{name}.{inner}" for inner in getattr(config, name).__struct_fields__)
        else:
            yield name


def _with_field(struct: Any, path: str, value: object) -> Any:
    name, _, rest = path.partition(".")
    return replace(struct, **{name: _with_field(getattr(struct, name), rest, value) if rest else value})
