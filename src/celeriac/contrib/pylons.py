"""The integration with Pylons: settings from its configuration keys, such as ``broker.host`` and ``celery.imports``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

from celeriac._settings.defaults import OLD_NAMES, SETTINGS
from celeriac.app.base import Celeriac
from celeriac.contrib.ini import parse_setting

__all__ = ["init_app"]

_PREFIXES = ("broker.", "celery.", "celeryd.", "celerybeat.")
_URL_PARTS = ("transport", "host", "port", "user", "password", "vhost")


def init_app(app: Celeriac, config: Mapping[str, Any] | None = None) -> None:
    """Configure `app` from the keys that start with ``broker.``, ``celery.``, ``celeryd.`` or ``celerybeat.``.

    A key is a setting's old name with dots for underscores (``celeryd.concurrency``), or ``celery.`` and a current
    name (``celery.task_acks_late``). Without ``broker.url``, the URL is built from ``broker.host`` and related keys.

    Args:
        app: The Celeriac app.
        config: The configuration. Defaults to ``pylons.config``.

    Raises:
        ImproperlyConfigured: A setting is misspelled or has an invalid value.
    """
    given = dict((_pylons_config() if config is None else config).items())
    parts = {part: str(given.pop(f"broker.{part}")) for part in _URL_PARTS if f"broker.{part}" in given}
    settings = {"broker_url": _broker_url(parts)} if "host" in parts else {}
    for key, value in given.items():
        if key.startswith(_PREFIXES):
            written = key.replace(".", "_")
            short = written.removeprefix("celery_")
            name = OLD_NAMES.get(written.upper(), short if short in SETTINGS else written)
            settings[name] = parse_setting(name, value)[1] if isinstance(value, str) else value
    app.conf.update(settings)


def _pylons_config() -> Any:
    import pylons  # pyright: ignore[reportMissingImports]

    return pylons.config


def _broker_url(parts: Mapping[str, str]) -> str:
    """Join the parts of a broker's address into a URL such as ``amqp://ann:secret@localhost:5672/shop``."""
    user, password, vhost = (quote(parts.get(part, ""), safe="") for part in ("user", "password", "vhost"))
    login = f"{user}:{password}@" if password else user and f"{user}@"
    port = f":{parts['port']}" if "port" in parts else ""
    return f"{parts.get('transport', 'amqp')}://{login}{parts['host']}{port}/{vhost}"
