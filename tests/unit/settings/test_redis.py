"""Settings that lead to a Redis: which options broker and result backend get, and which server they mean."""

from __future__ import annotations

import pytest

from celeriac import Celeriac
from celeriac._settings.adapter_options import backend_options
from celeriac._settings.adapters import make_broker
from celeriac._settings.addresses import broker_url
from celeriac._settings.upgrade import review
from celeriac.adapters.redis.client.url import SCHEMES
from celeriac.adapters.table import REDIS_SCHEMES, backend_row, broker_row
from celeriac.exceptions import BrokerMisconfigured

SERVER = "redis://:secret@box:7000/2"
SENTINELS = "sentinel://one:1;sentinel://two:2/0"


def conf(broker=SERVER, **settings):
    app = Celeriac("settings", broker=broker, set_as_current=False)
    app.conf.update(settings)
    return app.conf


def test_the_adapter_catalogue_and_the_url_parser_list_the_same_schemes():
    assert set(REDIS_SCHEMES) == SCHEMES
    for scheme in REDIS_SCHEMES:
        broker, backend = broker_row(f"{scheme}://box/0"), backend_row(f"{scheme}://box/0")
        assert (broker.path, backend.path) == ("redis.broker:RedisBroker", "redis.backend:RedisBackend")
        assert broker.extra == backend.extra == "redis"
    assert broker_row("sqlite:///a.db").name != "redis"


def test_results_are_stored_on_the_brokers_server_by_default():
    app = Celeriac("settings", broker=SERVER, set_as_current=False)

    backend = app._celeriac.make_backend()

    assert backend.facts.store_id.startswith("redis://box:7000/2")
    assert "secret" not in backend.facts.store_id
    assert app._celeriac.make_broker().facts.atomic_commit
    app.conf.result_backend = "disabled"
    assert app._celeriac.make_backend() is None


def test_a_backend_on_another_server_shares_no_transaction():
    assert make_broker(conf(result_backend="redis://:secret@box:7000/5")).facts.atomic_commit
    assert not make_broker(conf(result_backend="redis://other:7000/2")).facts.atomic_commit


@pytest.mark.parametrize("given", [SENTINELS, SENTINELS.split(";")])
def test_sentinels_are_several_addresses_of_one_store(given):
    settings = conf(given, broker_transport_options={"master_name": "tasks"})

    assert broker_url(settings) == SENTINELS
    assert make_broker(settings).facts.store_id.startswith("sentinel://tasks@one:1,two:2/0")


def test_a_backend_derived_from_the_broker_inherits_its_connection_options():
    tls = {"ssl_ca_certs": "/ca"}
    ways = {"master_name": "tasks", "sentinel_kwargs": {"password": "p"}, "visibility_timeout": 10}

    options = backend_options(conf(SENTINELS, broker_transport_options=ways, broker_use_ssl=tls))

    assert options["master_name"] == "tasks"
    assert options["sentinel_kwargs"] == {"password": "p"}
    assert options["broker_use_ssl"] == tls
    assert "visibility_timeout" not in options


def test_a_backend_with_an_address_of_its_own_takes_nothing_from_the_broker():
    own = {
        "result_backend": "redis://other",
        "redis_socket_timeout": 7,
        "redis_backend_use_ssl": {"ssl_certfile": "/own"},
    }

    options = backend_options(
        conf(broker_use_ssl={"ssl_ca_certs": "/ca"}, broker_transport_options={"cluster": True}, **own)
    )

    assert options["redis_backend_use_ssl"] == {"ssl_certfile": "/own"}
    assert "broker_use_ssl" not in options
    assert options["socket_timeout"] == 7
    assert "cluster" not in options


def test_the_backend_uses_the_brokers_connection_timeout():
    assert backend_options(conf(broker_connection_timeout=1.5))["connect_timeout_s"] == 1.5


def test_the_servers_of_a_failover_list_must_have_the_same_database_number():
    assert make_broker(conf("redis://one/1;redis://two/1")).facts.store_id == "redis://one:6379,two:6379/1"
    with pytest.raises(BrokerMisconfigured, match="same database number"):
        make_broker(conf("redis://one/1;redis://two/2"))


def test_rpc_results_are_stored_with_the_connection_options_and_prefix_of_the_broker():
    given = {"global_keyprefix": "shop:", "password": "secret"}
    options = backend_options(conf(result_backend="rpc://", broker_transport_options=given))
    assert given.items() <= options.items()


def test_only_redis_settings_without_effect_give_a_warning():
    used = {
        "broker_use_ssl": True,
        "redis_backend_use_ssl": {},
        "redis_host": "box",
        "redis_port": 1,
        "redis_db": 1,
        "redis_username": "u",
        "redis_password": "p",
        "redis_socket_timeout": 1,
        "redis_socket_connect_timeout": 1,
        "redis_client_name": "n",
    }
    moot = {"redis_max_connections": 1, "redis_retry_on_timeout": True, "redis_socket_keepalive": True}

    verdicts = {finding.name: finding.verdict for finding in review(used | moot).findings}
    assert verdicts == dict.fromkeys(used, "used") | dict.fromkeys(moot, "moot")
