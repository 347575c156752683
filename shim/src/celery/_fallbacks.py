"""The warning for a value of ``app.conf.setdefault`` that replaces a configured one.

In Celery, such a value wins until the configuration is first read. Many operations read it there as a side effect, and
not all of them do here. So a value that wins here might have lost in Celery, and the program is told.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from celeriac._core.model.advice.tolerance import warn_in_application
from celeriac._core.rules.censor import censor
from celeriac._settings import Settings

_FALLBACKS = "_fallbacks"
"""The attribute of the settings that has the values from ``setdefault`` by name."""


def note_fallback(conf: Settings, name: str) -> None:
    """Record that ``setdefault`` has just assigned this setting, without having read the configuration."""
    vars(conf).setdefault(_FALLBACKS, {})[name] = conf.changes[name]


def warn_of_fallbacks(conf: Settings, configured: Mapping[str, Any]) -> None:
    """Warn once of each value from ``setdefault`` that is still assigned, and differs from that in `configured`."""
    fallbacks = vars(conf).get(_FALLBACKS, {})
    for name in sorted(fallbacks.keys() & configured.keys() & conf.changes.keys()):
        value = fallbacks.pop(name)
        if conf.changes[name] is value and configured[name] != value:
            warn_in_application(
                f"conf.setdefault() has set {name} to {censor(name, value)!r}, which replaces the configured "
                f"{censor(name, configured[name])!r}, because no setting had been read yet. To keep the configured "
                "value, use app.add_defaults(); to replace it, assign the setting"
            )
