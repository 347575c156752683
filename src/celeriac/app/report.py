"""The text of a bug report, with secrets masked."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import msgspec

from celeriac._state import get_current_app

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac


def bugreport(app: Celeriac | None = None) -> str:
    """Return versions, platform and explicitly set settings as text, with secrets masked.

    Args:
        app: The app to describe. Defaults to the current app.
    """
    import platform  # imported lazily: slow to load and rarely needed

    app = get_current_app() if app is None else app
    settings = app.conf.humanize(with_defaults=False, censored=True) or "all defaults"
    version = sys.modules["celeriac"].__version__  # the package imports this module
    return "\n".join(
        (
            f"software -> celeriac:{version} msgspec:{msgspec.__version__} py:{platform.python_version()}",
            f"platform -> {platform.platform()} {platform.python_implementation()} ({sys.executable})",
            f"app -> {app.main or 'default'}",
            "settings ->",
            *(f"  {line}" for line in settings.splitlines()),
        )
    )
