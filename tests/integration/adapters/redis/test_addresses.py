"""Every way to a Redis server: a task goes there and its result comes back, and what cannot work is said."""

from __future__ import annotations

import json
import threading
import traceback

import pytest

from celeriac import Celeriac
from celeriac._core.model.message import Ack, Record, Settlement
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable
from celeriac.adapters.redis.client.connection import RedisConnection
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.client.url import RedisAddress
from celeriac.adapters.redis.diagnostics import fetch_notices
from celeriac.exceptions import BackendMisconfigured, BrokerMisconfigured, BrokerUnavailable
from support.servers.redis import Sentinel
from support.waiting import eventually

pytestmark = pytest.mark.slow


def app_at(url, **settings):
    app = Celeriac("addresses", broker=url, set_as_current=False)
    app.conf.update(settings)
    return app


def job(app):
    """What a task at that address returned, sent by a client and run by hand; the keys' names must be `keys`' own."""
    sent = app.send_task("add", (2, 3))
    broker = app._celeriac.make_broker()
    broker.open()
    try:
        (delivery,) = broker.take(["celery"], 1, 10)
        assert delivery.message.id == sent.id
        assert broker.facts.atomic_commit
        payload = json.dumps({"status": "SUCCESS", "result": 5, "traceback": None, "children": [], "task_id": sent.id})
        record = Record(sent.id, "SUCCESS", payload.encode(), 60.0)
        assert not broker.settle([Settlement(delivery.receipt, Ack(), (record,))]).stale
        return sent.get(timeout=10)
    finally:
        broker.close()
        app.close()


def said_by(url, **settings):
    """What opening a broker there raises."""
    broker = app_at(url, **settings)._celeriac.make_broker()
    with pytest.raises((BrokerMisconfigured, BrokerUnavailable)) as caught:
        broker.open()
    broker.close()
    return caught.value


# ---------------------------------------------------------------- the plain ways


def test_a_task_runs_with_a_plain_url(redis_url):
    assert job(app_at(redis_url)) == 5


def test_the_database_number_in_the_url_selects_the_database(redis_server, redis_url):
    assert job(app_at(redis_server.url(db=5))) == 5
    with redis_server.client(db=0) as zero, redis_server.client(db=5) as five:
        assert zero.dbsize() == 0
        assert five.dbsize() > 0


def test_a_task_runs_with_results_in_another_database(redis_server, redis_url):
    assert job(app_at(redis_url, result_backend=redis_server.url(db=4))) == 5


def test_the_password_in_the_url_is_used_and_a_wrong_one_is_not_shown(make_redis):
    server = make_redis(password="se/cr@t")
    with server.client() as client:
        client.ping()
    url = f"redis://:se%2Fcr%40t@127.0.0.1:{server.port}/0"

    assert job(app_at(url)) == 5

    assert isinstance(said_by(f"redis://127.0.0.1:{server.port}/0"), BrokerMisconfigured)
    wrong = said_by(f"redis://:wrong@127.0.0.1:{server.port}/0")
    assert isinstance(wrong, BrokerMisconfigured)
    assert "password" in str(wrong)
    assert ":wrong" not in str(wrong)


class Changing:
    """A provider whose password changes, as that of a cloud does."""

    password = "first"

    def get_credentials(self):
        return ("default", self.password)


def test_passwords_that_change_are_asked_for_at_each_connecting(make_redis):
    server = make_redis(password="first")
    provider = Changing()
    line = SharedRedisConnection(
        RedisAddress.parse(f"redis://127.0.0.1:{server.port}", {"credential_provider": provider})
    )
    assert line.call("PING") == b"PONG"
    with server.client() as client:
        client.config_set("requirepass", "second")
    provider.password = "second"
    line.close()

    assert line.call("PING") == b"PONG"
    line.close()


def test_an_acl_user_works_only_within_its_key_prefix(make_redis):
    server = make_redis(users={"admin": "on >secret ~* &* +@all", "app": "on >pass ~shop:* &* +@all -@dangerous +info"})
    url = f"redis://app:pass@127.0.0.1:{server.port}/0"
    prefix = {"global_keyprefix": "shop:"}

    settings = {"broker_transport_options": prefix, "result_backend_transport_options": prefix}
    assert job(app_at(url, **settings)) == 5

    other = said_by(f"redis://app:wrong@127.0.0.1:{server.port}/0")
    assert isinstance(other, BrokerMisconfigured)
    outside = app_at(url)
    with pytest.raises(BrokerMisconfigured, match="ACL"):
        outside.send_task("add", (2, 3))
    outside.close()


def test_a_task_runs_over_a_unix_socket(make_redis):
    server = make_redis(unix=True)

    assert job(app_at(server.url())) == 5
    assert job(app_at(f"unix://{server.unix_path}?db=3")) == 5


def test_global_keyprefix_is_applied_to_every_key(redis_server, redis_url):
    prefix = {"global_keyprefix": "shop:"}
    settings = {"broker_transport_options": prefix, "result_backend_transport_options": prefix}

    assert job(app_at(redis_url, **settings)) == 5

    with redis_server.client() as client:
        keys = client.keys()
    assert keys
    assert [key for key in keys if not key.startswith(b"shop:")] == []


def test_settings_say_what_the_address_of_the_result_backend_does_not(redis_server, redis_url):
    app = app_at(redis_url, result_backend="redis", redis_host="127.0.0.1", redis_port=redis_server.port, redis_db=3)

    assert job(app) == 5

    with redis_server.client(db=3) as three:
        assert three.dbsize() == 1


# ---------------------------------------------------------------- TLS


def test_a_task_runs_over_tls_with_a_custom_certificate_authority(make_redis, authority):
    server = make_redis(tls=authority)

    assert job(app_at(server.url(ssl_ca_certs=authority.cert))) == 5


def test_relative_tls_files_are_found_after_a_change_of_directory(make_redis, authority, monkeypatch, tmp_path):
    server = make_redis(tls=authority, client_certs=True)
    own = authority.certificate("client")
    monkeypatch.chdir(authority.folder)
    app = app_at(server.url(ssl_ca_certs=authority.cert.name, ssl_certfile=own.cert.name, ssl_keyfile=own.key.name))
    monkeypatch.chdir(tmp_path)

    assert job(app) == 5


def test_certificates_are_read_anew_at_each_connecting(make_redis, authority, tmp_path):
    server = make_redis(tls=authority)
    trusted = tmp_path / "authority.pem"
    trusted.write_bytes(authority.cert.read_bytes())
    conn = RedisConnection(RedisAddress.parse(server.url(ssl_ca_certs=trusted), {}))
    conn.connect()
    trusted.write_text("another one")
    with pytest.raises(StoreMisconfigured, match="ssl_ca_certs"):
        conn.connect()


def test_tls_options_from_settings(make_redis, authority):
    server = make_redis(tls=authority)
    tls = {"ssl_cert_reqs": "required", "ssl_ca_certs": str(authority.cert)}

    assert job(app_at(server.url(), broker_use_ssl=tls)) == 5
    assert job(app_at(server.url(), broker_use_ssl=tls, result_backend=server.url(1), redis_backend_use_ssl=tls)) == 5


def test_tls_with_a_certificate_of_the_client(make_redis, authority):
    server = make_redis(tls=authority, client_certs=True)
    own = authority.certificate("client")
    known = {"ssl_ca_certs": authority.cert}

    assert job(app_at(server.url(**known, ssl_certfile=own.cert, ssl_keyfile=own.key))) == 5
    said_by(server.url(**known))


def test_a_certificate_from_an_unknown_authority_is_refused_unless_verification_is_off(make_redis, authority):
    server = make_redis(tls=authority)

    assert "ssl_ca_certs" in str(said_by(server.url()))
    assert job(app_at(server.url(ssl_cert_reqs="none"))) == 5


def test_a_certificate_for_another_host_is_refused(make_redis, authority):
    server = make_redis(tls=authority)
    url = server.url(ssl_ca_certs=authority.cert).replace("127.0.0.1", "127.0.0.2")
    with server.client() as client:
        client.config_set("bind", "127.0.0.1 127.0.0.2")

    assert "not trusted" in str(said_by(url))
    assert job(app_at(url + "&ssl_check_hostname=false")) == 5


def test_tls_to_a_plain_server_gives_an_error_that_mentions_tls(redis_server, redis_url):
    said = said_by(redis_url.replace("redis://", "rediss://"))

    assert "TLS" in str(said)


# ---------------------------------------------------------------- Sentinel


@pytest.mark.proof
def test_sentinels_lead_to_the_master_and_after_a_failover_to_the_new_one(sentinels):
    app = app_at(sentinels.url())
    line = SharedRedisConnection(RedisAddress.parse(sentinels.url(), {}))
    line.call("SET", "before", 1)
    old = sentinels.master()
    assert line.conn.where.endswith(f":{old.port}")
    assert line.call("WAIT", 1, 30_000, timeout_s=40) == 1

    sentinels.fail_over()

    after = tried(lambda: line.call("INCR", "before"))
    assert after == 2
    assert line.conn.where.endswith(f":{sentinels.master().port}")
    assert sentinels.master() is not old
    assert job(app) == 5
    line.close()


@pytest.mark.never_rerun
@pytest.mark.proof
def test_when_the_master_dies_the_next_one_is_found(sentinels):
    line = SharedRedisConnection(RedisAddress.parse(sentinels.url(), {}))
    line.call("SET", "kept", 1)
    assert line.call("WAIT", 1, 30_000, timeout_s=40) == 1
    old = sentinels.master()
    old.kill()

    new = sentinels.wait_for_another(old)

    assert tried(lambda: line.call("GET", "kept")) == b"1"
    assert line.conn.where.endswith(f":{new.port}")
    line.close()


def test_sentinels_that_are_down_are_passed_over(sentinels):
    sentinels.sentinels[0].kill()
    sentinels.sentinels[1].freeze()

    assert tried(lambda: job(app_at(sentinels.url()))) == 5


def test_a_master_that_no_sentinel_knows_is_misconfigured(sentinels):
    url = sentinels.url().replace(f"master_name={sentinels.master_name}", "master_name=nobody")

    with pytest.raises(StoreMisconfigured, match=r"nobody.*master_name"):
        RedisConnection(RedisAddress.parse(url, {})).connect()


@pytest.mark.proof
def test_a_sentinel_below_min_other_sentinels_is_not_used(sentinels):
    with pytest.raises(StoreUnavailable, match="min_other_sentinels is 3"):
        RedisConnection(RedisAddress.parse(sentinels.url(), {"min_other_sentinels": 3})).connect()
    RedisConnection(RedisAddress.parse(sentinels.url(), {"min_other_sentinels": 2})).connect()


def test_sentinels_and_their_master_may_have_passwords_of_their_own(make_redis, tmp_path):
    master = make_redis(password="of-the-master")
    lines = [f"monitor tasks 127.0.0.1 {master.port} 1", "auth-pass tasks of-the-master"]
    sentinel = Sentinel(tmp_path / "sentinel", lines, password="of-the-sentinel")
    sentinel.start()
    url = f"sentinel://:of-the-master@127.0.0.1:{sentinel.port}/0?master_name=tasks"
    try:
        options = {"sentinel_kwargs": {"password": "of-the-sentinel"}}
        assert job(app_at(url, broker_transport_options=options)) == 5

        said = said_by(url)
        assert isinstance(said, BrokerMisconfigured)
        assert "the sentinel at" in str(said)
    finally:
        sentinel.kill()


@pytest.mark.never_rerun
def test_a_notice_about_failover_loss_names_publish_replicas(sentinels):
    def notices(replicas, has_tasks):
        address = RedisAddress.parse(sentinels.url(), {"publish_replicas": replicas})
        return fetch_notices(SharedRedisConnection(address), has_tasks=has_tasks)

    for has_tasks in (True, False):
        assert any("publish_replicas is 0" in said for said in notices(0, has_tasks))
        assert not any("publish_replicas" in said for said in notices(1, has_tasks))
        assert any("publish_replicas is 2, and 1 replicas" in said for said in notices(2, has_tasks))


def tried(work, times=50):
    """Try as a worker does: what is unavailable may be back a moment later."""
    for _ in range(times - 1):
        try:
            return work()
        except (StoreUnavailable, BrokerUnavailable):
            pass
    return work()


@pytest.mark.never_rerun
@pytest.mark.proof
def test_no_confirmed_task_is_lost_when_the_master_dies_and_replicas_are_waited_for(sentinels):
    app = app_at(sentinels.url(), broker_transport_options={"publish_replicas": 1}, task_publish_retry=False)
    confirmed, refused = [], []
    is_over = threading.Event()

    def send():
        number = 0
        while not is_over.is_set():
            number += 1
            try:
                app.send_task("work", task_id=f"task-{number}")
            except BrokerUnavailable:
                refused.append(number)
            else:
                confirmed.append(f"task-{number}")

    sending = threading.Thread(target=send)
    sending.start()
    try:
        eventually(lambda: len(confirmed) > 200, 60)
        old = sentinels.master()
        old.kill()
        sentinels.wait_for_another(old)
        # It comes back as the replica of its successor, which sends are waited for again. It is told so, since it has
        # nothing else to offer: taken for a master for a moment, it would empty the other one.
        with old.config.open("a") as config:
            config.write(f"replicaof 127.0.0.1 {sentinels.master().port}\n")
        old.start()
        before = len(confirmed)
        eventually(lambda: len(confirmed) > before + 200, 60)
    finally:
        is_over.set()
        sending.join(30)

    broker = app._celeriac.make_broker()
    broker.open()
    there = set()
    while got := broker.take(["celery"], 1000, 0):
        there |= {each.message.id for each in got}
        broker.settle([Settlement(each.receipt, Ack()) for each in got])
    broker.close()
    app.close()
    assert refused
    assert set(confirmed) - there == set()


# ---------------------------------------------------------------- Cluster


def test_a_cluster_has_all_keys_of_an_app_on_one_server(cluster):
    assert job(app_at(cluster.url())) == 5

    counts = []
    for node in cluster.nodes:
        with node.client() as client:
            counts.append(client.dbsize())
    assert sorted(count > 0 for count in counts) == [False, False, True]


@pytest.mark.parametrize("number", [0, 1, 2])
def test_any_server_leads_to_the_one_with_our_keys(cluster, number):
    node = cluster.nodes[number]
    conn = RedisConnection(RedisAddress.parse(f"redis://127.0.0.1:{node.port}/0?cluster=true", {}))

    conn.connect()

    assert conn.mode == "cluster"
    assert conn.call("SET", "{celeriac}:who", "me") == b"OK"
    conn.close()


def test_another_prefix_may_be_on_another_server(cluster):
    places = set()
    for name in ("a", "b", "c", "d", "e", "f"):
        conn = RedisConnection(RedisAddress.parse(cluster.url(global_keyprefix=f"{{{name}}}:"), {}))
        conn.connect()
        assert conn.call("SET", f"{{{name}}}:key", 1) == b"OK"
        places.add(conn.where)
        conn.close()
    assert len(places) > 1


def test_keys_that_moved_to_another_server_are_followed(cluster):
    address = RedisAddress.parse(cluster.url(global_keyprefix="{moving}:"), {})
    line = SharedRedisConnection(address)
    line.call("SET", "{moving}:before", 1)
    home = next(node for node in cluster.nodes if line.conn.where.endswith(f":{node.port}"))
    other = next(node for node in cluster.nodes if node is not home)

    move_slot(home, other, "{moving}:", cluster)

    assert line.call("GET", "{moving}:before") == b"1"
    assert line.run([("MULTI",), ("INCR", "{moving}:before"), ("EXEC",)])[-1] == [2]
    assert line.conn.where.endswith(f":{other.port}")
    line.close()


def test_a_connection_follows_a_slot_that_is_being_migrated(cluster):
    line = SharedRedisConnection(RedisAddress.parse(cluster.url(global_keyprefix="{asking}:"), {}))
    line.call("SET", "{asking}:a", 1)
    home = next(node for node in cluster.nodes if line.conn.where.endswith(f":{node.port}"))
    other = next(node for node in cluster.nodes if node is not home)
    slot, there = begin_move(home, other, "{asking}:")
    with home.client() as source:
        source.execute_command("MIGRATE", "127.0.0.1", other.port, "", 0, 5000, "KEYS", "{asking}:a")

    # All of it is there already, what is asked for both is here and there: that needs another try.
    assert line.call("GET", "{asking}:a") == b"1"
    assert line.run([("INCR", "{asking}:a"), ("INCR", "{asking}:new")]) == [2, 1]

    end_move(cluster, slot, there)
    assert line.call("GET", "{asking}:a") == b"2"
    line.close()


def begin_move(home, other, prefix):
    with home.client() as source, other.client() as target:
        slot = int(source.execute_command("CLUSTER", "KEYSLOT", prefix))
        here, there = (word(each.execute_command("CLUSTER", "MYID")) for each in (source, target))
        target.execute_command("CLUSTER", "SETSLOT", slot, "IMPORTING", here)
        source.execute_command("CLUSTER", "SETSLOT", slot, "MIGRATING", there)
    return slot, there


def end_move(cluster, slot, there):
    for node in cluster.nodes:
        with node.client() as client:
            client.execute_command("CLUSTER", "SETSLOT", slot, "NODE", there)


def move_slot(home, other, prefix, cluster):
    slot, there = begin_move(home, other, prefix)
    with home.client() as source:
        keys = source.execute_command("CLUSTER", "GETKEYSINSLOT", slot, 1000)
        source.execute_command("MIGRATE", "127.0.0.1", other.port, "", 0, 5000, "KEYS", *keys)
    end_move(cluster, slot, there)


def word(value):
    return value.decode() if isinstance(value, bytes) else value


def test_a_cluster_server_without_the_cluster_option_is_a_configuration_error(cluster):
    said = said_by(f"redis://127.0.0.1:{cluster.nodes[0].port}/0")

    assert isinstance(said, BrokerMisconfigured)
    assert "cluster=true" in str(said)


def test_results_are_on_the_server_of_the_queues_by_default(cluster):
    app = app_at(cluster.url().replace("?cluster=true", ""))
    app.conf.update(broker_transport_options={"cluster": True, "global_keyprefix": "{shop}:"})

    assert job(app) == 5


def test_commits_are_not_atomic_when_results_have_another_hash_tag(cluster):
    app = app_at(cluster.url(global_keyprefix="{a}:"), result_backend=cluster.url(global_keyprefix="{b}:"))

    assert not app._celeriac.make_broker().facts.atomic_commit
    app.close()


def test_connecting_to_a_cluster_says_that_one_app_loads_one_server(cluster):
    line = SharedRedisConnection(RedisAddress.parse(cluster.url(), {}))

    assert any("one server of the cluster" in said for said in fetch_notices(line))
    line.close()


# ---------------------------------------------------------------- what a server keeps


def test_a_server_without_a_log_of_its_writes_is_named(make_redis):
    line = SharedRedisConnection(RedisAddress.parse(make_redis({"appendonly": "no"}).url(), {}))
    assert [said for said in fetch_notices(line) if "appendonly" in said]

    line = SharedRedisConnection(RedisAddress.parse(make_redis({"appendonly": "yes"}).url(), {}))
    assert fetch_notices(line) == []


@pytest.mark.parametrize("policy", ["allkeys-lru", "volatile-ttl"])
def test_a_server_that_drops_keys_when_memory_is_short_is_named(make_redis, policy):
    line = SharedRedisConnection(
        RedisAddress.parse(make_redis({"appendonly": "yes", "maxmemory-policy": policy}).url(), {})
    )

    (said,) = fetch_notices(line)
    assert f"maxmemory-policy {policy}" in said
    assert "noeviction" in said
    assert "journals of durable tasks" in said


def test_a_server_that_denies_the_info_command_is_still_usable(make_redis):
    server = make_redis(users={"admin": "on >secret ~* &* +@all", "app": "on >pass ~* &* +@all -info"})
    url = f"redis://app:pass@127.0.0.1:{server.port}/0"

    assert fetch_notices(SharedRedisConnection(RedisAddress.parse(url, {}))) == []
    assert job(app_at(url)) == 5


def test_a_wrong_backend_password_raises_backend_misconfigured(make_redis, redis_url):
    server = make_redis(password="secret")
    backend = app_at(redis_url, result_backend=f"redis://127.0.0.1:{server.port}/0")._celeriac.make_backend()

    with pytest.raises(BackendMisconfigured):
        backend.open()
    backend.close()


@pytest.mark.never_rerun
def test_a_server_that_repeats_the_login_in_its_error_does_not_reveal_the_password(make_redis):
    server = make_redis({"rename-command": 'HELLO ""'})
    conn = RedisConnection(RedisAddress.parse(server.url(password="Tiger7"), {}))
    with pytest.raises(StoreMisconfigured, match="unknown command") as caught:
        conn.connect()
    assert "Tiger7" not in "".join(traceback.format_exception(caught.value))
