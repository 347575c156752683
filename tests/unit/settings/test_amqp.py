"""Settings that lead to RabbitMQ: which options a broker gets, and which servers they mean."""

from __future__ import annotations

import subprocess
import sys
from importlib.metadata import metadata

import pytest

from celeriac import Celeriac
from celeriac._settings.adapters import make_broker
from celeriac._settings.addresses import broker_url
from celeriac.adapters.amqp.client.url import SCHEMES
from celeriac.adapters.table import AMQP_SCHEMES, broker_row
from celeriac.exceptions import BrokerMisconfigured

SERVER = "amqp://alice:secret@box:7000/shop"
SERVERS = "amqp://alice:secret@one:1/shop;amqp://alice:secret@two:2/shop"


def conf(broker=SERVER, **settings):
    app = Celeriac("settings", broker=broker, backend="disabled", set_as_current=False)
    app.conf.update(settings)
    return app.conf


def address_of(settings):
    """Where and how a broker of these settings connects."""
    return make_broker(settings).address


def test_the_adapter_catalogue_and_the_url_parser_list_the_same_schemes():
    assert set(AMQP_SCHEMES) < SCHEMES
    for scheme in AMQP_SCHEMES:
        assert make_broker(conf(f"{scheme}://box//")).facts.name == "amqp"
        assert broker_row(f"{scheme}://box//").extra == "amqp"
    assert broker_row("redis://box").name != "amqp"


def test_a_broker_is_found_by_its_address_and_shows_no_secret():
    facts = make_broker(conf()).facts

    assert (facts.name, facts.store_id) == ("amqp", "amqp://box:7000/shop")


@pytest.mark.parametrize("given", [SERVERS, SERVERS.split(";")])
def test_several_addresses_are_the_servers_of_one_cluster(given):
    settings = conf(given)

    assert broker_url(settings) == SERVERS
    assert make_broker(settings).facts.store_id == "amqp://one:1,two:2/shop"


@pytest.mark.posix("expects paths without a drive")
def test_settings_say_how_a_connection_is_made():
    found = address_of(
        conf(
            broker_heartbeat=30,
            broker_login_method="EXTERNAL",
            broker_failover_strategy="shuffle",
            broker_connection_timeout=7,
            broker_use_ssl={"ca_certs": "/ca", "certfile": "/cert", "keyfile": "/key"},
        )
    )

    assert (found.heartbeat_s, found.login_method, found.failover) == (30.0, "EXTERNAL", "shuffle")
    assert (found.connect_timeout_s, found.tls.ca_certs, found.tls.certfile) == (7.0, "/ca", "/cert")


def test_the_default_heartbeat_is_ten_seconds():
    found = address_of(conf())

    assert (found.heartbeat_s, found.login_method, found.failover, found.tls) == (10.0, "", "round-robin", None)
    assert address_of(conf(broker_heartbeat=None)).heartbeat_s == 0.0


def test_the_url_overrides_transport_options_and_these_override_settings():
    settings = conf(
        SERVER + "?heartbeat=3",
        broker_heartbeat=30,
        broker_login_method="EXTERNAL",
        broker_transport_options={"heartbeat": 20, "login_method": "PLAIN"},
    )

    found = address_of(settings)

    assert (found.heartbeat_s, found.login_method) == (3.0, "PLAIN")


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"broker_login_method": "KERBEROS"}, "broker_login_method"),
        ({"broker_failover_strategy": "best"}, "broker_failover_strategy"),
        ({"broker_transport_options": {"heart_beat": 3}}, "heartbeat"),
        ({"broker_transport_options": {"amqp_relays": 3}}, "amqp_relay_s"),
    ],
)
def test_an_invalid_setting_is_refused_by_name(settings, named):
    with pytest.raises(BrokerMisconfigured, match=named):
        make_broker(conf(**settings))


def test_the_amqp_extra_requires_only_pika():
    wanted = [each for each in metadata("celeriac").get_all("Requires-Dist") or [] if "extra == 'amqp'" in each]

    assert [each.partition(">=")[0] for each in wanted] == ["pika"]


@pytest.mark.slow
def test_an_app_that_does_not_speak_amqp_does_not_load_it():
    program = (
        "import sys; from celeriac import Celeriac\n"
        "Celeriac('a', broker='memory://', set_as_current=False)._celeriac.make_broker()\n"
        "print([name for name in sys.modules if 'amqp_' in name])"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)

    assert done.stdout == "[]\n"
