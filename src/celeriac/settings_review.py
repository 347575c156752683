"""What becomes of a configuration that was written for Celery: setting by setting, and what nobody has set."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Literal

from msgspec import Struct
from msgspec.structs import replace

from celeriac.model.errors import BackendMisconfigured, BrokerMisconfigured, ImproperlyConfigured
from celeriac.settings import Settings
from celeriac.settings_check import check_name, checked_value
from celeriac.settings_source import keys_of, named, refuse_mix
from celeriac.settings_table import OLD_NAMES, SETTINGS
from celeriac.stores_of import make_backend, make_broker

Verdict = Literal["refused", "later", "moot", "used", "own"]
"""`refused`: no app runs with it. `later`: has no effect yet. `moot`: has no meaning here. `used`: has its effect.
`own`: no setting of the task queue, but of the program."""


class Finding(Struct, frozen=True):
    """What becomes of one setting."""

    written: str
    """Its name as it stands in the configuration."""
    name: str
    """Its name of today."""
    value: Any
    verdict: Verdict
    words: str
    """What is wrong with it, what it does, or what stands in its place."""


class Difference(Struct, frozen=True):
    """A default that is not Celery's."""

    name: str
    celery: str
    here: str
    as_celery: str
    """What to configure to have it as there; nothing if there is no such way."""


DIFFERENCES: tuple[Difference, ...] = (
    Difference("task_acks_late", "a task is acknowledged before it runs", "after it, with its result", "False"),
    Difference("worker_prefetch_multiplier", "4", "as much is reserved as is soon run", "4"),
    Difference("task_unknown", "a task that no worker knows is discarded", "it waits for one that does", "'fail'"),
    Difference(
        "task_crash_limit", "a task whose process dies fails, or is run again for ever", "a dead letter after 3", ""
    ),
    Difference("worker_shutdown_grace_s", "a stop waits for running tasks", "25 s, then they go back", "None"),
    Difference("broker_url", "RabbitMQ on this machine", "the file celeriac.db", "'amqp://'"),
    Difference("result_backend", "results are not kept", "they are, beside the messages", "'disabled'"),
    Difference("broker_heartbeat", "120", "10, on RabbitMQ", "120"),
    Difference("redis_socket_timeout", "120", "5", "120"),
)
"""In the order in which they matter to somebody who moves."""


class Review(Struct, frozen=True):
    """What becomes of a configuration."""

    findings: tuple[Finding, ...]
    trouble: str
    """What is wrong with the configuration as a whole; nothing if it can be read."""
    differences: tuple[Difference, ...]
    """Defaults that are not Celery's, of settings that it does not set."""

    def of(self, verdict: Verdict) -> tuple[Finding, ...]:
        """Those findings, by name."""
        return tuple(sorted((one for one in self.findings if one.verdict == verdict), key=lambda one: one.written))

    @property
    def can_move(self) -> bool:
        """True if an app starts with it and nothing in it is without the effect that it has in Celery."""
        return not (self.trouble or self.of("refused") or self.of("later"))


def review(source: Any, namespace: str | None = None) -> Review:
    """Look at a module, class, object or mapping as `config_from_object` does, and go on where that would raise."""
    keys = keys_of(source, namespace)
    trouble = ""
    if not namespace:
        try:
            refuse_mix(keys)
        except ImproperlyConfigured as exc:
            trouble = str(exc)
    prefix = f"{namespace.rstrip('_')}_" if namespace else ""
    findings = _with_addresses(
        _finding(f"{prefix}{key.upper() if prefix and key.islower() else key}", name, value)
        for key, name, value in named(keys)
    )
    given = {one.name for one in findings}
    return Review(findings, trouble, tuple(one for one in DIFFERENCES if one.name not in given))


def _finding(written: str, name: str, value: Any) -> Finding:
    try:
        if name not in SETTINGS:
            check_name(name)
        checked_value(name, value)
    except ImproperlyConfigured as exc:
        return Finding(written, name, value, "refused", str(exc))
    row = SETTINGS.get(name)
    if row is None:
        return Finding(written, name, value, "own", "")
    if row.status == "later" and value == row.default:
        return Finding(written, name, value, "moot", "it is as without it")
    return Finding(written, name, value, row.status, row.meaning)


_LEADS = ("broker_", "redis_", "result_backend", "override_backends")
"""What names of settings begin with that lead to a server."""


def _with_addresses(findings: Iterable[Finding]) -> tuple[Finding, ...]:
    """The findings, with addresses refused that nothing installed speaks."""
    found = {one.name: one for one in findings}
    for name, make in (("broker_url", make_broker), ("result_backend", make_backend)):
        given = {one.name: one.value for one in found.values() if one.verdict == "used" and one.name.startswith(_LEADS)}
        if name in given:
            try:
                make(Settings(given, dict))
            except (BrokerMisconfigured, BackendMisconfigured) as exc:
                found[name] = replace(found[name], verdict="refused", words=str(exc))
    return tuple(found.values())


def namespace_in(source: Any) -> str | None:
    """``CELERY`` if names in `source` can only be meant with that in front, as in settings of Django; else None."""
    keys = keys_of(source)
    if any(key in SETTINGS or (key in OLD_NAMES and not key.startswith("CELERY_")) for key in keys):
        return None
    meant = (key for key in keys if key.startswith("CELERY_") and key not in OLD_NAMES)
    return "CELERY" if any(key.removeprefix("CELERY_").lower() in SETTINGS for key in meant) else None
