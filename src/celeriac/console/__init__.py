"""The web console: `console_app` returns it as an ASGI application, and ``celeriac console`` serves it."""

from celeriac.console.access import Authorize, Role
from celeriac.console.application import console_app
from celeriac.web.security import Access

__all__ = ["Access", "Authorize", "Role", "console_app"]
