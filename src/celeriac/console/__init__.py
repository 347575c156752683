"""The web console: `console_app` returns it as an ASGI application, and ``celeriac console`` serves it.

The console lets an operator use `app.operations` in a browser. It consists of JSON endpoints (`endpoints/`), and of
pages that call them. The pages are plain JavaScript modules, which need no build step. Read `application.py` first for
the server, and `static/main.js` for the pages.

- A *query endpoint* answers GET, and only reads.
- An *action endpoint* answers POST, changes something and is logged. Its name is its path below ``/api/``, such as
  ``queues/purge``.
- A *sample* is one reading of the number of tasks in each queue and state, which is recorded for the charts.
"""

from celeriac._core.model.advice.extras import importing_extra
from celeriac.web.security import Access

with importing_extra("web", needed_by="the console"):
    from celeriac.console.access import Authorize, Role
    from celeriac.console.application import console_app

__all__ = ["Access", "Authorize", "Role", "console_app"]
