"""Addresses and options of Redis, taken apart."""

from __future__ import annotations

import ssl

import pytest

from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.redis.client.cluster import SLOTS, key_slot
from celeriac.adapters.redis.client.url import CLUSTER_PREFIX, SCHEMES, RedisAddress, hash_tag, merge_url_options


def parse(url, **options):
    return RedisAddress.parse(url, options)


@pytest.mark.parametrize(
    ("url", "endpoints", "db"),
    [
        ("redis://", (("localhost", 6379),), 0),
        ("redis", (("localhost", 6379),), 0),
        ("redis://box", (("box", 6379),), 0),
        ("redis://box:7000/", (("box", 7000),), 0),
        ("redis://box:7000/5", (("box", 7000),), 5),
        ("redis://box/?db=7", (("box", 6379),), 7),
        ("redis://box/3?virtual_host=8", (("box", 6379),), 8),
        ("redis://[::1]:7000/1", (("::1", 7000),), 1),
        ("valkey://box/2", (("box", 6379),), 2),
    ],
)
def test_a_url_gives_the_host_port_and_database(url, endpoints, db):
    address = parse(url)

    assert (address.endpoints, address.db, address.tls) == (endpoints, db, None)


def test_user_and_password_are_unquoted_and_never_shown():
    address = parse("redis://al%40ice:s%2Fec%3Aret@box/0")

    assert (address.user, address.password) == ("al@ice", "s/ec:ret")
    assert parse("redis://:secret@box").password == "secret"
    for shown in (repr(address), str(address), address.server_id, address.store_id):
        assert "s/ec:ret" not in shown
        assert "al@ice" not in shown


def test_the_url_overrides_options_and_options_override_defaults():
    options = {"db": 4, "host": "other", "port": 1, "username": "u", "password": "p"}

    told = RedisAddress.parse("redis://x:y@box:7000/5", options)
    untold = RedisAddress.parse("redis://", options)

    assert (told.endpoints, told.db, told.user, told.password) == ((("box", 7000),), 5, "x", "y")
    assert (untold.endpoints, untold.db, untold.user, untold.password) == ((("other", 1),), 4, "u", "p")


@pytest.mark.parametrize(
    ("url", "path", "db"),
    [
        ("redis+socket:///run/redis.sock", "/run/redis.sock", 0),
        ("redis+socket:///run/redis.sock?virtual_host=2", "/run/redis.sock", 2),
        ("unix:///run/redis.sock?db=3", "/run/redis.sock", 3),
        ("socket:///run/redis.sock", "/run/redis.sock", 0),
        ("unix://:secret@/run/redis.sock", "/run/redis.sock", 0),
    ],
)
def test_a_socket_url_gives_the_path_and_database(url, path, db):
    address = parse(url)

    assert (address.unix_path, address.db, address.endpoints) == (path, db, ())


def test_a_sentinel_url_gives_the_addresses_and_master_name():
    address = parse(
        "sentinel://:secret@one:1;sentinel://two;three:3/4",
        master_name="tasks",
        sentinel_kwargs={"password": "other"},
        min_other_sentinels=1,
    )

    assert address.endpoints == (("one", 1), ("two", 26379), ("three", 3))
    assert (address.db, address.master_name) == (4, "tasks")
    assert (address.password, address.sentinel_password, address.min_other_sentinels) == ("secret", "other", 1)
    assert address.server_id == "sentinel://tasks@one:1,two:26379,three:3"
    assert parse("sentinel://one/0?master_name=tasks").master_name == "tasks"


def test_tls_is_asked_for_by_the_scheme_or_an_option_and_checks_by_default():
    for address in (parse("rediss://box"), parse("valkeys://box"), parse("redis://box", ssl=True)):
        assert address.tls is not None
        assert address.tls.cert_reqs == ssl.CERT_REQUIRED
        assert address.tls.check_hostname
    assert parse("redis://box", ssl=False).tls is None


@pytest.mark.parametrize("value", ["none", "CERT_NONE", ssl.CERT_NONE])
def test_tls_options_have_celerys_names_wherever_they_stand(value):
    nested = parse(
        "redis://box", ssl={"ssl_cert_reqs": value, "ssl_ca_certs": "/ca", "certfile": "/own", "keyfile": "/key"}
    )
    flat = parse("rediss://box", ssl_cert_reqs=value, ssl_ca_certs="/ca", ssl_certfile="/own", ssl_keyfile="/key")

    for address in (nested, flat):
        assert address.tls is not None
        assert (address.tls.cert_reqs, address.tls.ca_certs, address.tls.keyfile) == (ssl.CERT_NONE, "/ca", "/key")
    in_address = parse("rediss://box?ssl_cert_reqs=optional&ssl_ca_certs=/ca&ssl_check_hostname=false").tls
    assert in_address is not None
    assert (in_address.cert_reqs, in_address.check_hostname) == (ssl.CERT_OPTIONAL, False)


def test_a_certificate_that_is_not_there_is_named():
    address = parse("rediss://box?ssl_ca_certs=/no/such/file")

    assert address.tls is not None
    with pytest.raises(StoreMisconfigured, match=r"ssl_ca_certs.*/no/such/file"):
        address.tls.context()


def test_timeouts_are_always_finite():
    assert (parse("redis://").connect_timeout_s, parse("redis://").timeout_s) == (4.0, 5.0)
    assert parse("redis://", socket_timeout=None, socket_connect_timeout=0).timeout_s == 5.0
    address = parse("redis://?socket_timeout=1.5", socket_connect_timeout=0.5, connect_timeout_s=3.0)
    assert (address.connect_timeout_s, address.timeout_s) == (0.5, 1.5)
    address = parse("redis://", connect_timeout_s=2.0)
    assert (address.connect_timeout_s, address.timeout_s) == (2.0, 2.0)


def test_the_store_id_includes_the_database_and_prefix_and_the_server_id_does_not():
    address = parse("redis://box:1/3", global_keyprefix="shop:")

    assert address.prefix == "shop:"
    assert address.server_id == "redis://box:1"
    assert address.store_id == "redis://box:1/3#shop:"
    assert parse("redis://box:1/3").store_id == "redis://box:1/3"


def test_a_cluster_keeps_all_keys_of_an_app_under_one_hash_tag():
    address = parse("redis://one:1;redis://two:2/0?cluster=true")

    assert address.endpoints == (("one", 1), ("two", 2))
    assert address.prefix == CLUSTER_PREFIX
    assert key_slot(address.prefix + "celery") == key_slot(address.prefix + "unacked")
    assert parse("redis://one?cluster=true", global_keyprefix="{shop}:").prefix == "{shop}:"


@pytest.mark.parametrize(("key", "tag"), [("{a}b", "a"), ("a{b}c{d}", "b"), ("{}a", ""), ("a{b", ""), ("a", "")])
def test_the_hash_tag_is_the_text_in_the_first_braces(key, tag):
    assert hash_tag(key) == tag


def test_key_slots_match_those_of_redis_cluster():
    # Values that a server gave to CLUSTER KEYSLOT.
    assert [key_slot(key) for key in ("foo", "bar", "{foo}bar", "123456789")] == [12182, 5061, 12182, 12739]
    assert SLOTS == 16384


@pytest.mark.parametrize(
    ("url", "options", "says"),
    [
        ("redis://box/zero", {}, r"'zero' is not a database number"),
        ("redis://box:port/0", {}, r"not a valid URL"),
        ("redis://box", {"db": "x"}, r"'x' is not a database number"),
        ("redis://a/0;redis://b/1", {}, r"same database number"),
        ("redis://a;rediss://b", {}, r"unsupported or mixed with another scheme"),
        ("http://box", {}, r"unsupported or mixed with another scheme"),
        ("sentinel://box", {}, r"master_name"),
        ("sentinel://box", {"master_name": "m", "sentinel_kwargs": 1}, r"sentinel_kwargs"),
        ("redis+socket://", {}, r"has no socket path"),
        ("redis://box?cluster=perhaps", {}, r"cluster='perhaps'"),
        ("redis://box?cluster=true", {"global_keyprefix": "shop:"}, r"use for example {shop}:"),
        ("redis://box", {"socket_timeout": "long"}, r"socket_timeout='long'"),
        ("redis://box", {"credential_provider": "no.such.Thing"}, r"credential_provider='no.such.Thing'"),
        ("redis://box", {"credential_provider": object()}, r"get_credentials"),
        ("redis://box", {"visibility_timout": 1}, r"did you mean visibility_timeout"),
        ("redis://box?ssl_cert_req=none", {}, r"did you mean ssl_cert_reqs"),
        ("rediss://box?ssl_cert_reqs=maybe", {}, r"ssl_cert_reqs='maybe'"),
        ("", {}, r"is empty"),
    ],
)
def test_an_invalid_url_or_option_is_refused_by_name(url, options, says):
    with pytest.raises(StoreMisconfigured, match=says):
        RedisAddress.parse(url, options)


def test_no_message_shows_a_password():
    for scheme in sorted(SCHEMES):
        with pytest.raises(StoreMisconfigured) as caught:
            parse(f"{scheme}://user:pa55@/x?db=none&cluster=true", global_keyprefix="untagged")
        assert "pa55" not in str(caught.value)


def test_unknown_options_are_ignored():
    assert parse("redis://box?color=blue", my_own_thing=1).endpoints == (("box", 6379),)


class Provider:
    def get_credentials(self):
        return ("al", "secret")


class OnlyPassword:
    def get_credentials(self):
        return ("secret",)


@pytest.mark.parametrize("provider", [Provider, Provider(), "json.decoder:Provider"])
def test_a_provider_is_asked_for_user_and_password(provider, monkeypatch):
    monkeypatch.setattr("json.decoder.Provider", Provider, raising=False)

    credentials = parse("redis://box", credential_provider=provider).credentials

    assert credentials is not None
    assert credentials() == ("al", "secret")


def test_a_provider_may_know_a_password_alone():
    credentials = parse("redis://box", credential_provider=OnlyPassword).credentials

    assert credentials is not None
    assert credentials() == ("", "secret")


def test_url_query_options_override_settings():
    options = {"publish_replicas": 0, "visibility_timeout": 60, "sep": "/"}
    url = "sentinel://a;sentinel://b/1?publish_replicas=1&visibility_timeout=5&fanout_prefix=false&priority_steps=0,5"

    told = merge_url_options(url, options)

    assert told == {
        "publish_replicas": "1",
        "visibility_timeout": "5",
        "sep": "/",
        "fanout_prefix": False,
        "priority_steps": [0, 5],
    }
    assert merge_url_options("redis://box?fanout_prefix=x{db}", {})["fanout_prefix"] == "x{db}"


def test_an_app_wide_option_is_refused_in_the_url():
    with pytest.raises(StoreMisconfigured, match="lease_s"):
        merge_url_options("redis://box?lease_s=1", {})
