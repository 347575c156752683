"""No part of a password is shown, whatever characters it has and whether or not its URL is valid."""

from __future__ import annotations

import traceback
from contextlib import suppress
from types import SimpleNamespace
from urllib.parse import quote

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from sqlalchemy import make_url

from celeriac import Celeriac
from celeriac._core.model.errors import ImproperlyConfigured
from celeriac._core.model.stores.urls import mask_url, parse_url, parse_urls
from celeriac.adapters.sql.dialects import parse_database_url
from celeriac.cli import main
from celeriac.worker.control.snapshot import broker_facts

pytestmark = pytest.mark.slow

# The number can pass for a port or a database, the words for hosts, paths and schemes.
PIECES = ("Tiger", "Walnut", "48151", "Comet")
SEPARATORS = (*"/;?#@:[], %=", "://", "\N{FULLWIDTH SOLIDUS}")
FORMS = (
    "redis://:{0}@host:6379/0",
    "rediss://user:{0}@host",
    "redis://user:{0}@host:port/0",
    "redis://user:{0}@[::1]:6379/0?cluster=true",
    "redis+socket://:{0}@/run/redis.sock",
    "redis://host/0?password={0}",
    "rediss://host:6379/0?ssl_keyfile_password={0}&db=1",
    "sentinel://:{0}@one:26379;sentinel://:{0}@two:26379/0?master_name=main",
    "sentinel://:{0}@one;two",
    "sentinel://one?master_name=main&password={0}",
    "amqp://user:{0}@host:5672//",
    "amqp://one;amqp://user:{0}@two/vhost",
    "pyamqp://user:{0}@one;amqps://user:{0}@two",
    "rpc://user:{0}@host",
    "sqlite://user:{0}@host/file.db",
    "memory://user:{0}@name",
    "db+postgresql://user:{0}@one:5432,two:5432/db",
    "azurestoragequeues://{0}@https://account.queue.core.windows.net",
    "azurestoragequeues://AccountName=account;AccountKey={0}",
    "unknown://user:{0}@host",
    "redis:/:{0}@host",
    "redis:///:{0}@host",
    ":{0}@redis.example.com:6379",
)

separators = st.lists(st.sampled_from(SEPARATORS), max_size=2).map("".join)
passwords = st.lists(
    st.tuples(separators, st.sampled_from(PIECES), separators).map("".join), min_size=1, max_size=3
).map("".join)


def leaked(text):
    return [piece for piece in PIECES if piece.lower() in text.lower()]


def displayed(url):
    """Return everything that is displayed of a URL, including the errors it causes with their chained causes."""
    shown = [mask_url(url)]
    broker = Celeriac(broker=url, set_as_current=False)
    backend = Celeriac(broker="memory://", backend=url, task_blob_store=url, set_as_current=False)

    def stats():
        facts = broker._celeriac.make_broker().facts
        return facts, broker_facts(facts.name, facts.store_id)

    for show in (
        lambda: parse_urls(url),
        stats,
        broker.bugreport,
        broker.connection_for_read,
        backend.conf.table,
        lambda: backend._celeriac.make_backend().facts,
        lambda: backend.backend,
    ):
        try:
            shown.append(repr(show()))
        except ImproperlyConfigured as exc:
            shown += traceback.format_exception(exc)
    broker.close()
    backend.close()
    return "\n".join(shown)


@settings(derandomize=True)
@given(st.sampled_from(FORMS), passwords)
@example(FORMS[0], "Tiger/Walnut;Comet")
@example(FORMS[0], "48151/Walnut")
@example(FORMS[0], "Tiger@Walnut#Comet")
@example("amqp://user:{0}@host", "48151;Walnut")
@example("amqp://user:{0}@host", "48151;Walnut://Comet")
@example("amqp://host?password={0}", "Tiger;Walnut")
@example("redis://:{0}", "Tiger")
def test_no_part_of_a_password_is_displayed(form, password):
    assert not leaked(displayed(form.format(password)))


@settings(derandomize=True)
@given(passwords)
def test_no_part_of_a_password_is_parsed_as_something_else(password):
    for form in FORMS:
        url = form.format(password)
        assert not leaked(mask_url(url))
        with suppress(ImproperlyConfigured):
            assert not leaked(
                repr([(each.scheme, each.user, each.host, each.port, each.path) for each in parse_urls(url)])
            )


@settings(derandomize=True)
@given(passwords)
def test_a_percent_encoded_password_is_read_unchanged(password):
    url = f"amqp://user:{quote(password, safe='')}@one:1/v;amqp://user:{quote(password, safe='')}@two:2/v"
    assert [(each.password, each.host) for each in parse_urls(url)] == [(password, "one"), (password, "two")]
    assert mask_url(url) == "amqp://user:**@one:1/v;amqp://user:**@two:2/v"


@pytest.mark.parametrize("password", ["a@b", "a:b", "[a]", "a,b", "a b"])
def test_characters_that_cannot_end_a_password_need_no_escaping(password):
    url = parse_url(f"redis://:{password}@host:1/2")
    assert (url.password, url.host, url.port, url.path) == (password, "host", 1, "2")
    _, database = parse_database_url(f"db+postgresql://me@site:{password}@host:1/name")
    assert (database.username, database.password, database.host) == ("me@site", password, "host")


def test_an_at_sign_in_a_file_name_is_accepted():
    assert parse_url("sqlite:////data/10:30@site/a.db").path == "/data/10:30@site/a.db"
    assert parse_url("rediss://:pw@host:1/0?ssl_ca_certs=/openssl@3/ca.pem").query == {
        "ssl_ca_certs": "/openssl@3/ca.pem"
    }


def test_secret_settings_are_hidden_whatever_their_type():
    options = {"sentinel_kwargs": {"password": 48151}}
    with Celeriac(redis_password="Tiger://Walnut", broker_transport_options=options, set_as_current=False) as app:
        assert not leaked(app.conf.humanize())
        with pytest.raises(ImproperlyConfigured, match="not a mapping") as caught:
            app.conf.broker_transport_options = '{"password": "Tiger"}'
        assert not leaked(str(caught.value))


@pytest.mark.parametrize(
    "value",
    [
        "postgresql://me:Tiger@db/shop",
        "jdbc:postgresql://db/shop?user=me&password=Tiger",
        "jdbc:sqlserver://db;user=me;password=Tiger",
        "mssql+pyodbc:///?odbc_connect=UID%3Dme%3BPWD%3DTiger",
        "https://Tiger@sentry.example.com/1",
        "host=db password=Tiger user=me",
        "host=db password = 'Tiger Walnut'",
        "Server=db;Uid=me;Pwd={Tiger;Walnut}",
        "AccountName=me;AccountKey=Tiger",
        "me:Tiger@tcp(db:3306)/shop",
        "me/Tiger@db:1521/shop",
        b"redis://:Tiger@host",
        {"redis://:Tiger@host"},
        {"redis://:Tiger@host": 1},
        {"replicas": [{"main": "host=db password=Tiger"}]},
        {"secrets": {"shop": "Tiger"}},
        {"headers": {"Authorization": "Bearer Tiger"}},
        SimpleNamespace(host="db", password="Tiger"),
        make_url("postgresql://me@db/shop?password=Tiger"),
        {"task": "a", "args": ["Tiger"], "kwargs": {"a": "Comet"}, "options": {"argsrepr": "", "kwargsrepr": "{}"}},
    ],
    ids=repr,
)
def test_a_password_is_hidden_under_any_name(value):
    with Celeriac(warehouse=value, set_as_current=False) as app:
        assert "warehouse" in app.bugreport()
        assert not leaked(f"{app.bugreport()} {app.conf.table()}")


def test_settings_without_secrets_are_shown_as_they_are():
    plain = {
        "admin": "Ada <ada@example.com>",
        "dsn": "host=db user=me",
        "file": "/openssl@3/ca.pem",
        "home": "https://example.com/?page=1",
    }
    with Celeriac(warehouse=plain, set_as_current=False) as app:
        assert app.conf.table()["warehouse"] == plain
        assert "**" not in app.conf.humanize(with_defaults=True).replace("********", "")


@pytest.mark.parametrize(
    "words",
    [
        ["report"],
        ["queues"],
        ["call", "any"],
        ["worker"],
        ["worker", "--", "redis://:Tiger@host?db=1"],
        ["worker", "--", 'broker_transport_options=(json){"password": "Tiger"'],
    ],
    ids=" ".join,
)
def test_the_command_line_shows_no_part_of_a_password(words, capsys, monkeypatch):
    monkeypatch.setattr("signal.signal", lambda *_: None)  # the worker command would keep its handler in this process
    monkeypatch.setenv("CELERY_BROKER_URL", "redis://:48151/Tiger;Walnut@host/0")
    with Celeriac(set_as_current=False) as app:
        main(words, app=app)
    shown = "".join(capsys.readouterr())
    assert "**" in shown
    assert not leaked(shown)
