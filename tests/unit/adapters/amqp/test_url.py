"""Parsing RabbitMQ URLs and connection options."""

from __future__ import annotations

import itertools
import ssl

import pytest

from celeriac.adapters.amqp.client.url import SCHEMES, AmqpAddress
from celeriac.adapters.base.errors import StoreMisconfigured


def parse(url, **options):
    return AmqpAddress.parse(url, options)


def places(address):
    return tuple((endpoint.host, endpoint.port) for endpoint in address.endpoints)


@pytest.mark.parametrize(
    ("url", "host", "port", "vhost"),
    [
        ("amqp://", "localhost", 5672, "/"),
        ("amqp", "localhost", 5672, "/"),
        ("pyamqp://box", "box", 5672, "/"),
        ("amqp://box/", "box", 5672, "/"),
        ("amqp://box//", "box", 5672, "/"),
        ("amqp://box/%2F", "box", 5672, "/"),
        ("amqp://box:7000/orders", "box", 7000, "orders"),
        ("amqp://box:7000//orders", "box", 7000, "/orders"),
        ("amqp://box/%2Forders%2feu", "box", 5672, "/orders/eu"),
        ("amqp://[::1]:7000/x", "::1", 7000, "x"),
    ],
)
def test_a_url_gives_the_host_port_and_virtual_host(url, host, port, vhost):
    address = parse(url)

    assert (places(address), address.vhost, address.tls) == (((host, port),), vhost, None)


def test_tls_uses_port_5671_by_default():
    assert places(parse("amqps://box")) == (("box", 5671),)
    assert places(parse("amqp://box", broker_use_ssl=True)) == (("box", 5671),)  # as in Celery 5.7
    assert places(parse("amqps://box:7000")) == (("box", 7000),)


def test_the_default_user_and_password_are_guest():
    endpoint = parse("amqp://box").endpoints[0]

    assert (endpoint.user, endpoint.password) == ("guest", "guest")


def test_a_user_without_a_password_has_none():
    endpoint = parse("amqp://alice@box").endpoints[0]

    assert (endpoint.user, endpoint.password) == ("alice", "")


def test_user_and_password_are_unquoted_and_never_shown():
    address = parse("amqp://al%40ice:s%2Fec%3Aret@box/v")

    assert (address.endpoints[0].user, address.endpoints[0].password) == ("al@ice", "s/ec:ret")
    for shown in (repr(address), str(address), repr(address.endpoints), address.store_id, address.endpoints[0].peer):
        assert "s/ec:ret" not in shown
        assert "al@ice" not in shown


def test_the_url_overrides_options_and_options_override_defaults():
    options = {"virtual_host": "w", "host": "other", "port": 1, "username": "u", "password": "p", "heartbeat": 7}

    from_url = AmqpAddress.parse("amqp://x:y@box:7000/v?heartbeat=3", options)
    from_options = AmqpAddress.parse("amqp://", options)

    assert (places(from_url), from_url.vhost, from_url.heartbeat_s) == ((("box", 7000),), "v", 3.0)
    assert (from_url.endpoints[0].user, from_url.endpoints[0].password) == ("x", "y")
    assert (places(from_options), from_options.vhost, from_options.heartbeat_s) == ((("other", 1),), "w", 7.0)
    assert (from_options.endpoints[0].user, from_options.endpoints[0].password) == ("u", "p")


@pytest.mark.parametrize(
    "url",
    ["amqp://u:p@one:1/v;amqp://x:y@two:2/v;three:3", ["amqp://u:p@one:1/v", "amqp://x:y@two:2/v", "amqp://three:3"]],
)
def test_each_url_of_a_failover_list_keeps_its_own_credentials(url):
    address = parse(url)

    assert places(address) == (("one", 1), ("two", 2), ("three", 3))
    assert [endpoint.user for endpoint in address.endpoints] == ["u", "x", "guest"]
    assert address.vhost == "v"


def test_the_store_id_does_not_depend_on_the_order_of_servers():
    first, other = parse("amqp://a/v;amqp://b/v"), parse("amqp://b/v;amqp://a/v")

    assert first.store_id == other.store_id == "amqp://a:5672,b:5672/v"
    assert first.store_id != parse("amqp://a/w;amqp://b/w").store_id


def test_equal_addresses_are_equal_keys():
    assert {parse("amqp://a/v;amqp://b/v"): 1}[parse("amqp://a/v;amqp://b/v")] == 1


def test_round_robin_continues_after_the_lost_server():
    address = parse("amqp://a;amqp://b;amqp://c")
    a, b, c = address.endpoints

    assert list(address.order(None)) == [a, b, c]
    assert list(address.order(a)) == [b, c, a]
    assert list(address.order(c)) == [a, b, c]


def test_shuffle_gives_every_permutation_of_the_servers():
    address = parse("amqp://a;amqp://b;amqp://c", failover_strategy="shuffle")

    orders = {tuple(endpoint.host for endpoint in address.order(None)) for _ in range(200)}
    assert orders == set(itertools.permutations("abc"))


def test_a_failover_strategy_may_be_an_endless_iterator():
    address = parse("amqp://a;amqp://b;amqp://c", failover_strategy=lambda servers: itertools.cycle(servers[1:]))

    assert [endpoint.host for endpoint in address.order(None)] == ["b", "c", "b"]


def test_tls_is_asked_for_by_the_scheme_or_by_options():
    assert parse("amqps://box").tls.cert_reqs == ssl.CERT_REQUIRED
    assert parse("amqp://box", ssl=True).tls is not None
    address = parse("amqp://box", ssl={"ca_certs": "/ca", "cert_reqs": ssl.CERT_NONE, "server_hostname": "rabbit"})
    assert (address.tls.ca_certs, address.tls.cert_reqs, address.tls.server_hostname) == (
        "/ca",
        ssl.CERT_NONE,
        "rabbit",
    )
    assert parse("amqps://box?ssl_ca_certs=/ca").tls.ca_certs == "/ca"
    assert parse("amqp://box", ssl=False).tls is None


@pytest.mark.parametrize(("value", "seconds"), [(None, 0.0), (0, 0.0), (10, 10.0), ("2.5", 2.5), (1.5, 1.5)])
def test_a_heartbeat_is_a_number_of_seconds_or_none(value, seconds):
    assert parse("amqp://box", heartbeat=value).heartbeat_s == seconds


def test_the_default_heartbeat_is_ten_seconds():
    assert parse("amqp://box").heartbeat_s == 10.0


@pytest.mark.parametrize("name", ["connect_timeout", "connect_timeout_s"])
def test_the_connect_timeout_is_always_finite(name):
    assert parse("amqp://box", **{name: 1.5}).connect_timeout_s == 1.5
    assert parse("amqp://box", **{name: None}).connect_timeout_s == 4.0
    assert parse("amqp://box", **{name: 0}).connect_timeout_s == 4.0


def test_the_reply_timeout_defaults_to_the_connect_timeout():
    assert parse("amqp://box").timeout_s == 5.0
    assert parse("amqp://box", connect_timeout_s=1.5).timeout_s == 1.5
    assert parse("amqp://box", connect_timeout_s=1.5, timeout_s=7).timeout_s == 7.0


@pytest.mark.parametrize(("value", "name"), [(None, ""), ("", ""), ("plain", "PLAIN"), ("EXTERNAL", "EXTERNAL")])
def test_login_methods_are_case_insensitive(value, name):
    assert parse("amqp://box", login_method=value).login_method == name


@pytest.mark.parametrize(
    ("url", "options", "named"),
    [
        ("", {}, "empty"),
        ([], {}, "empty"),
        ("redis://box", {}, "amqp://"),
        ("amqp://a;amqps://b", {}, "amqps://"),
        ("amqp://a/v;amqp://b/w", {}, "virtual hosts"),
        ("amqp://box", {"heartbeat": "often"}, "heartbeat"),
        ("amqp://box", {"heartbeat": -1}, "heartbeat"),
        ("amqp://box", {"heart_beat": 1}, "heartbeat"),
        ("amqp://box?logn_method=PLAIN", {}, "login_method"),
        ("amqp://box", {"login_method": "KERBEROS"}, "broker_login_method"),
        ("amqp://box", {"failover_strategy": "random"}, "broker_failover_strategy"),
        ("amqp://box", {"port": "x"}, "port"),
        ("amqp://box", {"connect_timeout": "soon"}, "connect_timeout"),
        ("amqp://box:port", {}, "not a valid URL"),
    ],
)
def test_an_invalid_url_or_option_is_refused_by_name(url, options, named):
    with pytest.raises(StoreMisconfigured, match=named):
        AmqpAddress.parse(url, options)


def test_a_refused_address_shows_no_password():
    with pytest.raises(StoreMisconfigured) as refused:
        parse("amqp://u:secret@a/v;amqp://u:secret@b/w")

    assert "secret" not in str(refused.value)


def test_an_unknown_option_that_is_not_a_typo_is_ignored():
    assert parse("amqp://box", colour="blue").vhost == "/"


def test_every_scheme_is_parsed():
    for scheme in SCHEMES:
        assert parse(f"{scheme}://box").endpoints[0].host == "box"
