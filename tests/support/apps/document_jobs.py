"""A service that reads documents page by page. Its workflows fail, are throttled or await an event, as files decide."""

from __future__ import annotations

import json
import os
from pathlib import Path

from celeriac import Celeriac, durable, group

QUICK_RETRIES = 5
"""The retries of a throttled page that follow at once. The next one is due in an hour."""


def make_app(**settings) -> Celeriac:
    app = Celeriac("documents", set_as_current=False, **settings)

    @app.task(name="documents.extract", bind=True, max_retries=8)
    def extract(self, document, page):
        if page == 2 and Path(f"{document}.unreadable").exists():
            raise ValueError("the page is unreadable")
        if page == 2 and Path(f"{document}.throttled").exists():
            countdown = 0 if self.request.retries < QUICK_RETRIES else 3600
            raise self.retry(exc=ConnectionError("429 Too Many Requests"), countdown=countdown)
        return page

    @app.task(name="documents.ingest", durable=True)
    def ingest(document, event=None):
        pages = durable.call("pages", group(extract.s(document, page) for page in (1, 2, 3)))
        return pages if event is None else durable.wait_for(event, timeout=3 * 86400)

    @app.task(name="documents.sign", durable=True)
    def sign(document):
        return durable.wait_for("signed", timeout=7 * 86400)

    return app


app = make_app(**json.loads(os.environ.get("DOCUMENT_SETTINGS", "{}")))
