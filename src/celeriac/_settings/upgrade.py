"""Compatibility review of a Celery configuration: each setting in it, and the defaults that differ."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Literal

from msgspec import Struct
from msgspec.structs import replace

from celeriac._core.model.errors import BackendMisconfigured, BrokerMisconfigured, ImproperlyConfigured
from celeriac._settings import Settings
from celeriac._settings.adapters import make_backend, make_broker
from celeriac._settings.defaults import OLD_NAMES, SETTINGS
from celeriac._settings.sources import iter_settings, read_keys, reject_mixed_styles
from celeriac._settings.validate import check_name, checked_value

SettingVerdict = Literal["refused", "later", "moot", "used", "own"]
"""``refused``: the app does not start with it. ``later``: no effect yet. ``moot``: not needed in Celeriac. ``used``:
takes effect. ``own``: a user-defined setting.
"""


class SettingFinding(Struct, frozen=True):
    """The review result for one setting."""

    written: str
    """The name as written in the configuration."""
    name: str
    """The canonical lowercase name."""
    value: Any
    verdict: SettingVerdict
    explanation: str
    """The error, the setting's description, or the reason why it is not needed."""


class DefaultDifference(Struct, frozen=True):
    """A default that differs from Celery's."""

    name: str
    celery: str
    here: str
    as_celery: str
    """The value that restores Celery's behavior, or an empty string if there is none."""


DIFFERENCES: tuple[DefaultDifference, ...] = (
    DefaultDifference(
        "task_acks_late", "a task is acknowledged before it runs", "after it runs, with its result", "False"
    ),
    DefaultDifference("worker_prefetch_multiplier", "4", "prefetch adapts to task duration", "4"),
    DefaultDifference(
        "task_unknown", "an unregistered task is discarded", "it waits for a worker that registers it", "'fail'"
    ),
    DefaultDifference(
        "beat_scheduler",
        "one scheduler keeps its state in a file",
        "any number share the state store",
        "'celery.beat:PersistentScheduler'",
    ),
    DefaultDifference(
        "task_crash_limit",
        "a task whose process dies fails or is redelivered forever",
        "it becomes a dead letter after 3 crashes",
        "",
    ),
    DefaultDifference(
        "worker_shutdown_grace_s", "shutdown waits for running tasks", "they are requeued after 25 s", "None"
    ),
    DefaultDifference("broker_url", "RabbitMQ on this machine", "the file celeriac.db", "'amqp://'"),
    DefaultDifference("result_backend", "results are not stored", "they are stored with the messages", "'disabled'"),
    DefaultDifference(
        "broker_connection_max_retries", "a worker exits after 100 attempts to reconnect", "it keeps trying", "100"
    ),
    DefaultDifference("broker_heartbeat", "120", "10, on RabbitMQ", "120"),
    DefaultDifference("redis_socket_timeout", "120", "5", "120"),
)
"""The differing defaults, ordered by importance for a migration."""


class SettingsReview(Struct, frozen=True):
    """The review result for a whole configuration."""

    findings: tuple[SettingFinding, ...]
    error: str
    """An error in the configuration as a whole, or an empty string."""
    differences: tuple[DefaultDifference, ...]
    """The differing defaults of settings that the configuration does not set."""

    def of(self, verdict: SettingVerdict) -> tuple[SettingFinding, ...]:
        """Return the findings with this verdict, sorted by name."""
        return tuple(sorted((one for one in self.findings if one.verdict == verdict), key=lambda one: one.written))

    @property
    def can_move(self) -> bool:
        """Whether an app starts with this configuration and no setting in it is still unimplemented."""
        return not (self.error or self.of("refused") or self.of("later"))


def review(source: Any, namespace: str | None = None) -> SettingsReview:
    """Read a module, class, object or mapping like `config_from_object`, collecting errors instead of raising."""
    keys = read_keys(source, namespace)
    error = ""
    if not namespace:
        try:
            reject_mixed_styles(keys)
        except ImproperlyConfigured as exc:
            error = str(exc)

    prefix = f"{namespace.rstrip('_')}_" if namespace else ""
    findings = _check_urls(
        _finding(f"{prefix}{key.upper() if prefix and key.islower() else key}", name, value)
        for key, name, value in iter_settings(keys)
    )

    given = {one.name for one in findings}
    return SettingsReview(findings, error, tuple(one for one in DIFFERENCES if one.name not in given))


def _finding(written: str, name: str, value: Any) -> SettingFinding:
    try:
        check_name(name)
        checked_value(name, value)
    except ImproperlyConfigured as exc:
        return SettingFinding(written, name, value, "refused", str(exc))
    row = SETTINGS.get(name)
    if row is None:
        return SettingFinding(written, name, value, "own", "")
    if row.status == "later" and value == row.default:
        return SettingFinding(written, name, value, "moot", "set to its default value")
    return SettingFinding(written, name, value, row.status, row.meaning)


_CONNECTION_PREFIXES = ("broker_", "redis_", "result_backend", "override_backends")
"""Name prefixes of the settings needed to connect to a server."""


def _check_urls(findings: Iterable[SettingFinding]) -> tuple[SettingFinding, ...]:
    """Return the findings, with broker and backend URLs that no installed adapter accepts marked as refused."""
    found = {one.name: one for one in findings}
    for name, make in (("broker_url", make_broker), ("result_backend", make_backend)):
        given = {
            one.name: one.value
            for one in found.values()
            if one.verdict == "used" and one.name.startswith(_CONNECTION_PREFIXES)
        }

        if name in given:
            try:
                # Calling `dict` loads an empty configuration, so the adapter sees only these settings.
                make(Settings(given, dict))
            except (BrokerMisconfigured, BackendMisconfigured) as exc:
                found[name] = replace(found[name], verdict="refused", explanation=str(exc))
            except Exception:  # noqa: BLE001, S112 - a class of another package may need the running project, as Django's models do
                continue
    return tuple(found.values())


def detect_namespace(source: Any) -> str | None:
    """Return ``"CELERY"`` if the names in `source` only make sense with that namespace, as in Django, else None."""
    keys = read_keys(source)
    # A lowercase setting, or an old name without the prefix, such as BROKER_URL, shows that no namespace is used.
    if any(key in SETTINGS or (key in OLD_NAMES and not key.startswith("CELERY_")) for key in keys):
        return None
    # An old name such as CELERY_RESULT_BACKEND is also valid without a namespace, so only the other names decide.
    meant = (key for key in keys if key.startswith("CELERY_") and key not in OLD_NAMES)
    return "CELERY" if any(key.removeprefix("CELERY_").lower() in SETTINGS for key in meant) else None
