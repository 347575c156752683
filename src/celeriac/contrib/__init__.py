"""Integrations with other frameworks and tools.

An application imports only the modules that it needs, so each may depend on the library that it integrates. They can be
read in any order.

- `flask.py`, `starlette.py` and others integrate web frameworks.
- `depends.py` gives tasks the dependencies of a FastAPI app.
- `opentelemetry.py` and `sentry.py` report traces and errors.
- `pydantic_ai.py` makes the requests and tool calls of an agent durable steps.
- `alembic.py` has a filter that keeps Alembic from dropping Celeriac's tables.
- `abortable.py` has tasks that check whether they have been asked to stop.
- `testing/` has Celery's import paths for the test tools, and only re-exports them.
- `django/` has the backend for Django's task API, and the migrations for ``django://``.

Two parts of the support for Django are elsewhere. Its setup and its connections are in `app/django.py`, and the store
``django://`` is `adapters/sql/django.py`.
"""
