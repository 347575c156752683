"""Every transport option and URL parameter of kombu and Celery changes the adapter, is reported, or is refused."""

from __future__ import annotations

import re
from functools import cache, partial
from typing import Any

import pytest

from celeriac import Celeriac
from celeriac._core.model.stores.tls import is_tls_option
from celeriac._settings import Settings
from celeriac._settings.adapters import make_backend, make_broker
from celeriac._settings.ineffective import find_ineffective_options
from celeriac.adapters.option_table import BACKEND_OPTIONS, BROKER_OPTIONS, FROM_THE_APP
from celeriac.adapters.table import BACKENDS, BROKERS, backend_row, broker_row
from celeriac.exceptions import ImproperlyConfigured
from support.inventory import Entry, differences, entries, named_by_source, state_of, warnings_of
from support.paths import ROOT

pytestmark = pytest.mark.slow

URLS = {
    "azureblockblob": "azureblockblob://DefaultEndpointsProtocol=https;AccountName=account;AccountKey=a2V5",
    "azurestoragequeues": "azurestoragequeues://a2V5@https://account.queue.core.windows.net",
    "cache": "cache+memcached://host/",
    "cosmosdbsql": "cosmosdbsql://:a2V5@host:443",
    "file": "file:///results",
    "gcpubsub": "gcpubsub://projects/shop",
    "gs": "gs://bucket/path",
    "slmq": "slmq://user:key@host/account",
    "sqlalchemy": "sqla+postgresql://host/db",
}
"""The URLs that are not just the scheme."""
SETTINGS = {"s3": {"s3_bucket": "results"}}
"""What a result store needs besides its URL."""
OF_SENTINEL = ("master_name", "min_other_sentinels", "sentinel_kwargs")
VALUES: dict[str, Any] = {
    "confirm_publish": False,
    "credential_provider": f"{__name__}.Provider",
    "enable_exactly_once_delivery": True,
    "fanout_patterns": False,
    **{f"kafka_{role}_config": {"client.id": "shop"} for role in ("admin", "common", "consumer", "producer")},
    "login_method": "EXTERNAL",
    "priority_steps": [0, 5],
    "queue_order_strategy": "priority",
    "result_chord_ordered": False,
    "secure": False,
    "sentinel_kwargs": {"password": "secret"},
    "ssl": True,
    "ssl_cert_reqs": "none",
    "ssl_check_hostname": "false",
    "topic_config": {"retention.ms": -1},
    "wait_time_seconds": 7,
}
"""The values other than the text 7."""
NEEDS = {"processed_folder": {"store_processed": True}}
READ_LATER = {
    "sqlalchemy": {"queue_tablename", "message_tablename"},  # by `celeriac migrate`
    "sqs": {
        *("client-config", "is_secure", "port", "sts_role_arn", "sts_token_buffer_time", "sts_token_timeout"),
        *("queue_tags", "sqs-creation-attributes", "visibility_timeout"),
    },
}
"""By scheme, the options that an adapter does not read when it is created."""


class Provider:
    def get_credentials(self):
        return "user", "password"


def settings_for(entry: Entry, *, is_given: bool) -> Settings:
    role, _, place = entry.kind.partition("-")
    url = URLS.get(entry.scope, f"{entry.scope}://")
    options = dict(NEEDS.get(entry.name, {}))
    if entry.name in OF_SENTINEL:
        url = "sentinel://"
        options["master_name"] = "main"
    value = VALUES.get(entry.name, "7")
    if is_given and place == "url":
        url += f"?{entry.name}={value}"
    elif is_given:
        options[entry.name] = value
    if role == "broker":
        return Settings({"broker_url": url, "broker_transport_options": options}, dict)
    given = {"broker_url": "memory://", "result_backend": url, "result_backend_transport_options": options}
    return Settings(given | SETTINGS.get(entry.scope, {}), dict)


@cache
def outcome_of_unsupported(scheme: str) -> str:
    with pytest.raises(ImproperlyConfigured, match="no installed adapter supports"):
        make_broker(Settings({"broker_url": f"{scheme}://", "result_backend": "disabled"}, dict))
    return "refused"


@cache
def has_driver(kind: str, scheme: str) -> bool:
    make = make_broker if kind.startswith("broker") else make_backend
    try:
        make(settings_for(Entry(kind, scheme, ""), is_given=False))
    except ImproperlyConfigured as exc:
        if "cannot load" not in str(exc):
            raise
        return False
    return True


def outcome_of(entry: Entry) -> str:
    make = make_broker if entry.kind.startswith("broker") else make_backend
    conf = settings_for(entry, is_given=True)
    row = broker_row(conf.broker_url) if make is make_broker else backend_row(conf.result_backend)
    if not row.name:
        return outcome_of_unsupported(entry.scope)
    if findings := find_ineffective_options(conf):
        ((what, advice),) = findings
        assert what.startswith(f"{entry.name} in ")
        return "without advice" if "no such option" in advice else "reported"
    if not has_driver(entry.kind, entry.scope):
        # tests/adapters has the drivers, and tries the TLS options on each system.
        return "applied" if is_tls_option(entry.name) or entry.name in named_by_source(row) else "ignored"
    if entry.name in READ_LATER.get(entry.scope, ()):
        return "applied" if entry.name in named_by_source(row) else "ignored"
    if row.name == "memory" and is_tls_option(entry.name):  # there is no connection to protect
        return "applied"

    def state(*, is_given: bool) -> dict[str, str]:
        return state_of(make(settings_for(entry, is_given=is_given)), entry.name)

    try:
        return "applied" if differences(partial(state, is_given=False), partial(state, is_given=True)) else "ignored"
    except ImproperlyConfigured as exc:
        return "refused" if is_tls_option(entry.name) and entry.name in str(exc) else f"failed: {exc}"


def test_every_option_takes_effect_or_is_reported_with_advice(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    inventory = entries("broker-option", "broker-url", "backend-option", "backend-url")
    outcomes = {entry: outcome_of(entry) for entry in inventory}
    assert {entry: seen for entry, seen in outcomes.items() if seen not in {"applied", "reported", "refused"}} == {}


def test_an_option_that_an_adapter_only_keeps_does_not_count_as_applied(monkeypatch):
    redis = BROKER_OPTIONS["redis"]
    monkeypatch.setitem(BROKER_OPTIONS, "redis", redis._replace(applied=redis.applied | {"ack_emulation"}))
    assert outcome_of(Entry("broker-option", "redis", "ack_emulation")) == "ignored"


@pytest.mark.parametrize(("rows", "tables"), [(BROKERS, BROKER_OPTIONS), (BACKENDS, BACKEND_OPTIONS)])
def test_each_adapter_has_the_options_that_its_row_lists(rows, tables):
    assert {row.name for row in rows} == tables.keys()
    for row in rows:
        assert tables[row.name].applied - named_by_source(row) == set(), row.name


def test_each_option_that_an_adapter_reads_is_in_the_table():
    """One that is missing would take effect, and still cause a warning."""
    internal = {
        "broker",
        "bucket_in_url",
        "engine_setup",
        "for_tasks",
        "has_own_schema",
        "has_results",
        "join_caller",
        "own_prefix",
        "result_persistent",
        "session",
    }
    tables = (*BROKER_OPTIONS.values(), *BACKEND_OPTIONS.values())
    known = FROM_THE_APP.union(
        internal, *(one.applied for one in tables), *(row.settings for row in BROKERS + BACKENDS)
    )
    source = "".join(file.read_text() for file in (ROOT / "src/celeriac/adapters").rglob("*.py"))
    read = set(re.findall(r'(?<!cache_)(?:options|merged)(?:\.get\(|\[|, \()"([\w-]+)"', source))
    assert read - known == set()


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        (
            {"broker_url": "amqp://", "broker_transport_options": {"read_timeout": 4}},
            "use timeout_s",
        ),
        ({"broker_url": "redis://", "broker_transport_options": {"deadletter_queue": "a"}}, "dead letters"),
        ({"broker_url": "redis://h?connect_timeout=1"}, "connect_timeout in broker_url: use broker_connection_timeout"),
        ({"broker_url": "redis://a;redis://b", "broker_failover_strategy": "shuffle"}, "in the order of broker_url"),
        ({"broker_url": "sqlite:///x.db?durability=power"}, "set it in the transport options"),
        ({"broker_url": "sqlite:///x.db?password=a&secret_part=b"}, "a parameter after the password"),
        ({"broker_url": "filesystem://", "broker_transport_options": {"data_foldr_in": "a"}}, "mean data_folder_in?"),
        ({"broker_url": "redis://", "broker_transport_options": {"region": "eu"}}, "redis adapter has no such option"),
        ({"broker_url": "redis://", "broker_transport_options": {"sentinel_kwargs": {"db": 1}}}, "sentinel_kwargs.db"),
        ({"result_backend": "redis://", "result_backend_transport_options": {"retry_policy": {}}}, "retry_policy in"),
        ({"broker_url": "amqp://", "state_backend": "redis://h?connect_timeout=1"}, "connect_timeout in state_backend"),
    ],
)
def test_an_option_without_effect_is_reported_once_however_many_connections_are_made(
    settings, text, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    app = Celeriac(set_as_current=False, **{"broker_url": "memory://", **settings})
    (said,) = warnings_of(
        lambda: [(make_broker(app.conf), make_backend(app.conf), app._celeriac.worker_config()) for _ in "ab"]
    )
    assert text in said
    assert "secret_part" not in said


@pytest.mark.parametrize(
    ("settings", "what"),
    [
        ({"result_backend": "cache+pylibmc://h", "cache_backend_options": {"binary": True}}, "binary in"),
        (
            {"broker_url": "sqs://", "broker_transport_options": {"predefined_queues": {"a": {"backoff_policy": {}}}}},
            "predefined_queues.backoff_policy in",
        ),
    ],
)
def test_an_option_inside_another_is_reported(settings, what):
    ((found, _),) = find_ineffective_options(Settings({"broker_url": "memory://", **settings}, dict))
    assert found.startswith(what)


@pytest.mark.parametrize(
    "settings",
    [
        {"broker_url": "redis://h?result_chord_ordered=0&global_keyprefix=a", "broker_transport_options": {"sep": ":"}},
        {"broker_url": "redis://h?sep=:", "result_backend": "redis://h?sep=:", "state_backend": "redis://h?sep=:"},
        {"broker_url": "postgresql://h/db?application_name=shop", "broker_transport_options": {"pool_size": 2}},
        {"broker_url": "memory://", "broker_transport_options": {"global_keyprefix": "of production"}},
        {"broker_url": "amqps://h?heartbeat=5&ssl_cert_reqs=none", "result_backend": "rpc://"},
    ],
)
def test_options_that_take_effect_cause_no_warning(settings):
    assert find_ineffective_options(Settings(settings, dict)) == []


def test_a_harmless_option_is_found_for_doctor_and_causes_no_warning():
    options = {"health_check_interval": 5}
    app = Celeriac(broker="redis://h?socket_keepalive=true", broker_transport_options=options, set_as_current=False)
    assert warnings_of(lambda: (make_broker(app.conf), make_backend(app.conf), app._celeriac.worker_config())) == []
    assert len(find_ineffective_options(app.conf)) == 2
