"""The suites on ``django://``. `test_sql.py` runs this file in a process of its own, because it configures Django."""

import hashlib

import sqlalchemy as sa
from django.conf import settings
from django.db import connections

from celeriac.adapters.sql.django import DjangoBackend, DjangoBroker
from conformance import test_sql

if not settings.configured:
    settings.configure()


def through_django(url, options):
    """Add the database of a SQLAlchemy URL to Django's, and return the adapter's URL and options for it."""
    if url.startswith("django://"):
        return url, options
    parsed, alias = sa.make_url(url.removeprefix("db+")), hashlib.sha256(url.encode()).hexdigest()
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": parsed.database}
    if parsed.host:
        database |= {"ENGINE": "django.db.backends.postgresql", "USER": parsed.username}
        database |= {"HOST": parsed.host, "PORT": parsed.port}
    connections.settings[alias] = connections.configure_settings({"default": database})["default"]
    return f"django://{alias}", {**options, "create_tables": True, **parsed.query}


class Backend(DjangoBackend):
    def __init__(self, url, options):
        super().__init__(*through_django(url, options))


class Broker(DjangoBroker):
    def __init__(self, url, options):
        url, options = through_django(url, options)
        super().__init__(url, {**options, "result_backend": {"url": url, "options": options}})


for _suite in test_sql.SUITES:
    for _database in (test_sql.OnPostgres, test_sql.OnSqlite):
        _name = f"Test{_suite.__name__}{_database.__name__}"
        _adapters = {
            "adapter": Backend if _suite.adapter is test_sql.SqlBackend else Broker,
            "backend_adapter": Backend,
        }
        globals()[_name] = type(_name, (_database, _suite), {**_adapters, "bad_urls": ("django://no-such-alias",)})
