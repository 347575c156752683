"""Which settings and transport options can be without effect and harm nobody.

They tune a mechanism that Celeriac lacks, or ask for what it always does. ``celeriac doctor`` has a note for them, and no
process warns.
"""

from __future__ import annotations

from celeriac._settings.defaults import SETTINGS

_NOTICEABLE_SETTINGS = frozenset({
    "broker_host", "broker_password", "broker_port", "broker_user", "broker_vhost",
    "beat_executable", "events_executable", "worker_executable", "worker_agent", "worker_consumer", "worker_timer",
    "database_create_tables_at_setup", "result_backend_always_retry", "result_chord_expires",
    "worker_deduplicate_successful_tasks", "worker_disable_prefetch",
})  # fmt: skip
"""The moot settings on whose effect a project may rely. All other moot settings are harmless."""

_HARMLESS_OPTIONS = frozenset({
    # connections
    "channel_max", "client_properties", "frame_max", "health_check_interval", "locale", "max_connections", "one_client",
    "pool_pre_ping", "protocol", "socket_keepalive", "socket_keepalive_options", "socket_read_size", "socket_settings",
    # reconnecting
    "interval_max", "interval_start", "interval_step", "max_retries", "retry_on_timeout",
    # delivery
    "ack_emulation", "ack_modify_batch_size", "calc_queue_size", "confirm_publish", "fanout_patterns", "fanout_prefix",
    "polling_interval", "unacked_mutex_expire", "unacked_restore_interval", "unacked_restore_limit",
    "unacked_restore_throttle", "visibility_timeout",
})  # fmt: skip


def is_harmless(subject: str) -> bool:
    """Return whether it is harmless that a setting, or an option such as ``locale in broker_url``, has no effect."""
    name, _, setting = subject.partition(" in ")
    if setting:
        return name in _HARMLESS_OPTIONS
    return name in SETTINGS and SETTINGS[name].status == "moot" and name not in _NOTICEABLE_SETTINGS
