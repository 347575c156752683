"""On every system, a TLS option takes effect or is refused, and a bad certificate is reported as one."""

import gc
import re
import shutil
import socketserver
import ssl
import subprocess
import sys
import threading
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from urllib.parse import urlencode

import pytest

from celeriac import Celeriac, chord
from celeriac._core.model.errors import BackendMisconfigured, BrokerMisconfigured, MissingDependency
from celeriac._settings.adapters import make_backend, make_broker, make_state
from celeriac.adapters.base import tls_contexts
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable
from celeriac.adapters.base.tls import TlsOptions, parse_tls_options
from celeriac.adapters.table import BACKENDS, BROKERS, backend_row, broker_row
from support.databases import working
from support.servers.catalog import HOME
from support.servers.ports import free_port
from support.servers.process import Process
from support.servers.sql import MariaDbServer, PostgresServer, sql
from support.servers.tls import Authority
from support.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow

MISCONFIGURED = (BrokerMisconfigured, BackendMisconfigured)
TLS_1_2, TLS_1_3 = ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3
CIPHER = "ECDHE-RSA-AES128-GCM-SHA256"
"""One that neither side prefers."""


def settings(**given):
    app = Celeriac("tls", set_as_current=False)
    app.conf.update(given)
    return app.conf


@contextmanager
def opened(make, **given):
    """Open the broker or store that `make` builds from these settings. Skips the test if the driver is missing."""
    try:
        store = make(settings(**given))
    except MissingDependency:
        pytest.skip("`make test-adapters` has the driver")
    with closing(store):
        store.open()
        yield store


def connect(url, **tls):
    """Connect to `url` with TLS options, as a broker if it is one."""
    given = {"broker_url": url, "broker_use_ssl": tls}
    make = make_broker if broker_row(url).name else make_backend
    with opened(
        make,
        **given if make is make_broker else {"result_backend": url, "result_backend_transport_options": {"ssl": tls}},
    ):
        pass


@pytest.fixture(scope="module")
def ca(tmp_path_factory):
    """An authority whose certificates are for 127.0.0.1, and not for localhost."""
    return Authority(tmp_path_factory.mktemp("ca"), "IP:127.0.0.1")


# ---------------------------------------------------------------- every scheme


def urls(rows):
    """Return a URL for each scheme. Django's need a project, and are tested below."""
    for row in rows:
        for scheme in row.schemes if row.name not in {"memory", "django"} else ():
            is_prefix = scheme.partition("+")[0] in {"db", "database", "sqla", "sqlalchemy"}
            if is_prefix and "+" not in scheme:
                continue  # the URL is then in database_url
            driver = "postgresql" if is_prefix else "psycopg" if scheme.startswith("postgresql") else "pymysql"
            name = scheme.replace("*", driver)
            yield pytest.param(f"{name}://user:secret@127.0.0.1{'' if '+srv' in name else ':1'}/0", id=name)


def ways(url, name, value):
    """Yield the function that builds a store, and settings that give it one TLS option."""
    in_url = f"{url}{'&' if '?' in url else '?'}{name}={value}"
    yield make_broker, {"broker_url": in_url}
    yield make_broker, {"broker_url": url, "broker_use_ssl": {name: value}}
    yield make_broker, {"broker_url": url, "broker_transport_options": {name: value}}
    yield make_backend, {"result_backend": in_url}
    yield make_backend, {"result_backend": url, "result_backend_transport_options": {name: value}}
    yield make_state, {"state_backend": in_url}
    if backend_row(url).name == "redis":
        yield make_backend, {"result_backend": url, "redis_backend_use_ssl": {name: value}}
    if broker_row(url).keeps_results:
        yield make_backend, {"broker_url": url, "broker_use_ssl": {name: value}}


UNUSABLE = {"ssl_ca_certs": "/no/such/file", "ssl_ciphers": "NONSENSE", "ssl_min_version": "9", "ssl_other": "1"}


@pytest.mark.parametrize("url", list({each.id: each for each in urls(BROKERS + BACKENDS)}.values()))
@pytest.mark.filterwarnings("ignore")  # the driver of Cassandra warns when it is imported
def test_no_system_ignores_a_tls_option(url, authority, monkeypatch):
    """None of these values can be used, so an adapter fails whether it applies the option or refuses it."""
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.cert))  # loading the system's certificates is slow
    url += "?master_name=tasks" if url.startswith("sentinel") else ""
    # These build their context later than `open`, or only when another server has answered.
    is_late = url.startswith(("rpc", "sentinel"))
    for name, value in list(UNUSABLE.items())[2 if is_late else 0 :]:
        for make, given in ways(url, name, value):
            if (broker_row if make is make_broker else backend_row)(url).name:
                with pytest.raises(MISCONFIGURED, match=f"{name}|broker_use_ssl") as raised, opened(make, **given):
                    pass
                # The URL, which the message may repeat, has the name too.
                assert any(each in str(raised.value).replace(f"{name}={value}", "") for each in (name, "_use_ssl"))


@pytest.mark.parametrize(
    ("given", "option"),
    [
        ({"result_backend": "db+sqlite:///a.db?sslmode=require"}, "sslmode"),
        ({"result_backend": "db", "database_url": "postgresql://box/db?ssl_ciphers=HIGH"}, "ssl_ciphers"),
        ({"result_backend": "db+mysql+mysqldb://box/db?ssl_cert_reqs=required"}, r"ssl_cert_reqs.*mysql\+pymysql"),
        ({"result_backend": "db+postgresql://box/db?sslmode=disable&ssl=true"}, "sslmode cannot be combined"),
        ({"result_backend": "db+postgresql:///db?host=/run/postgresql&ssl=true"}, "no TLS on a Unix socket"),
        ({"result_backend": "cache+memcached://box", "cache_backend_options": {"ssl": True}}, "ssl .*tls_context"),
        ({"result_backend": "arangodb://box", "arangodb_backend_settings": {"verify": "/ca"}}, "verify .*https"),
        ({"result_backend": "mongodb://box/db?tlsCAFil=/ca"}, "tlsCAFil"),
        ({"result_backend": "mongodb://box/db?tls=perhaps"}, "tls='perhaps'"),
        ({"result_backend": "rpc://?ssl_cert_reqs=required", "broker_url": "amqp://box"}, "ssl_cert_reqs"),
        ({"result_backend": "amqps://", "broker_url": "amqp://box"}, "amqps"),
        ({"result_backend": "rediss://box?ssl=false"}, "ssl turns TLS off"),
        ({"result_backend": "rediss://box?ssl_check_hostname=ture"}, "ssl_check_hostname='ture'"),
        ({"result_backend": "rediss://box?ssl_check_hostname=1&ssl_cert_reqs=none"}, "ssl_check_hostname needs"),
        ({"result_backend": "rediss://box?ssl_keyfile=/key"}, "ssl_certfile"),
        ({"result_backend": "redis://box", "redis_backend_use_ssl": {"ssl_validate_ocsp": True}}, "ssl_validate_ocsp"),
        (
            {
                "result_backend": "sentinel://box?master_name=tasks",
                "result_backend_transport_options": {"sentinel_kwargs": {"ssl_other": 1}},
            },
            "ssl_other",
        ),
    ],
)
def test_an_option_that_would_have_no_effect_is_refused(given, option):
    with pytest.raises(MISCONFIGURED, match=option), opened(make_backend, **given):
        pass


def test_a_backend_of_another_package_must_declare_that_it_handles_tls_options():
    class Silent:
        def __init__(self, url, options):
            self.options = options

    class Declared(Silent):
        handles_tls_options = True

    given = {"result_backend_transport_options": {"ssl": True}}
    with pytest.raises(BackendMisconfigured, match="TLS option ssl cannot be applied"):
        make_backend(settings(result_backend=Silent, **given))
    assert make_backend(settings(result_backend=Declared, **given)).options["ssl"] is True
    assert make_backend(settings(result_backend=Silent, result_backend_transport_options={"ssl": False}))


def test_memory_accepts_the_settings_of_production():
    tls = {"ssl_cert_reqs": "required"}
    for make in (make_broker, make_backend):
        with opened(make, broker_url="memory://tls", broker_use_ssl=tls, redis_backend_use_ssl=tls):
            pass


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize(
    ("url", "options", "expected"),
    [
        ("rediss://box?ssl_cert_reqs=CERT_NONE", {}, {"cert_reqs": ssl.CERT_NONE}),
        ("redis://box?ssl_cert_reqs=required", {}, {}),
        ("redis://box", {"broker_use_ssl": {"ssl_cert_reqs": None}}, {}),
        ("redis://box?ssl=true", {"broker_use_ssl": {"ssl_ca_certs": "/ca"}}, {"ca_certs": "/ca"}),
        ("redis://box?ssl_min_version=772", {"ssl_min_version": TLS_1_2}, {"min_version": TLS_1_3}),
        ("amqp://box", {"broker_use_ssl": {"server_hostname": None, "ciphers": "HIGH"}}, {"ciphers": "HIGH"}),
        ("amqp://box", {"broker_use_ssl": {"tls_minimum_version": TLS_1_3}}, {"min_version": TLS_1_3}),
        (
            "amqp://box",
            {"ssl": {"ssl_version": ssl.PROTOCOL_TLSv1_2}},
            {"min_version": TLS_1_2, "max_version": TLS_1_2},
        ),
    ],
)
def test_the_spellings_of_celery_5_7_and_its_drivers_turn_tls_on(url, options, expected):
    assert parse_tls_options(url, options) == TlsOptions(**expected)


# ---------------------------------------------------------------- handshakes


@pytest.fixture(scope="module")
def listener(ca):
    """A server that speaks TLS 1.2, records the cipher of each handshake, and hangs up."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.maximum_version = TLS_1_2
    context.load_cert_chain(*ca.certificate("server"))

    class Handshake(socketserver.BaseRequestHandler):
        def handle(self):
            with suppress(OSError), context.wrap_socket(self.request, server_side=True) as client:
                server.ciphers.append(client.cipher()[0])

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handshake) as server:
        server.daemon_threads, server.ciphers = True, []
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield server
        server.shutdown()


def assert_bad_certificates_are_reported(url, ca):
    for host, tls, reason in [
        ("127.0.0.1", {"cert_reqs": "required"}, "self.signed|issuer"),
        ("127.0.0.1", {"ca_certs": ca.expired()}, "expired"),
        ("localhost", {"ca_certs": ca.cert}, "match"),
        ("localhost", {"ca_certs": ca.cert, "cert_reqs": "optional"}, "match"),
    ]:
        reason = "" if url.startswith("postgresql") else reason  # noqa: PLW2901 - libpq gives none
        with pytest.raises(StoreMisconfigured, match=f"certificate that is not trusted .*({reason})"):
            connect(url.replace("127.0.0.1", host), **tls)


WITH_CONTEXT = ["amqp", "consul", "couchdb", "elasticsearch", "qpid", "redis"]


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # kazoo does not close a socket whose handshake has failed
@pytest.mark.parametrize("scheme", [*WITH_CONTEXT, "mongodb", "stomp", "zookeeper"])
def test_an_unknown_authority_an_expired_certificate_and_a_wrong_name_are_reported(scheme, listener, ca):
    assert_bad_certificates_are_reported(f"{scheme}://127.0.0.1:{listener.server_address[1]}", ca)
    gc.collect()


@pytest.mark.parametrize("scheme", WITH_CONTEXT)
def test_ciphers_versions_and_a_waived_host_name_take_effect(scheme, listener, ca):
    url = f"{scheme}://localhost:{listener.server_address[1]}"
    tls = {"ca_certs": ca.cert, "check_hostname": False}
    with pytest.raises(StoreMisconfigured, match="ssl_min_version"):
        connect(url, **tls, min_version="TLSv1.3")
    listener.ciphers.clear()
    with pytest.raises(StoreUnavailable) as raised:
        connect(url, **tls, ciphers=CIPHER)
    assert not isinstance(raised.value, StoreMisconfigured)
    eventually(lambda: CIPHER in listener.ciphers)


def test_sqs_uses_https_with_broker_use_ssl(listener):
    url = f"sqs://key:secret@127.0.0.1:{listener.server_address[1]}"
    with (
        pytest.raises(StoreMisconfigured, match="not trusted"),
        opened(make_broker, broker_url=url, broker_use_ssl=True),
    ):
        pass


# ---------------------------------------------------------------- Redis


def test_redis_stores_on_the_brokers_server_use_its_tls_settings(make_redis, ca):
    server = make_redis(tls=ca)
    url = server.url().replace("rediss:", "redis:").removesuffix("0")
    given = {"broker_url": url + "0", "broker_use_ssl": {"ssl_ca_certs": ca.cert}}
    given |= {"result_backend": url + "1", "state_backend": url + "2", "task_blob_store": url + "3"}
    for make in (make_broker, make_backend, make_state):
        with opened(make, **given):
            pass
    with Celeriac("tls", set_as_current=False, task_blob_bytes_min=10, **given) as app, server.client(3) as blobs:
        app.send_task("any", ["x" * 100])
        assert blobs.dbsize() == 1


@pytest.mark.parametrize(("scheme", "query"), [("redis", ""), ("redis", "?cluster=true"), ("amqp", "")])
def test_a_server_that_is_down_does_not_hide_the_bad_certificate_of_another(scheme, query, listener, ca):
    port = listener.server_address[1]
    assert_bad_certificates_are_reported(f"{scheme}://127.0.0.1:{port};{scheme}://127.0.0.1:1{query}", ca)


def test_redis_says_that_it_needs_a_client_certificate(make_redis, ca):
    server = make_redis({"tls-protocols": "TLSv1.2"}, tls=ca, client_certs=True)
    with pytest.raises(StoreMisconfigured, match="ssl_certfile"):
        connect(server.url(), ca_certs=ca.cert)


def test_sentinels_and_their_master_have_separate_tls_options(make_redis, ca):
    master = make_redis(tls=ca)
    lines = {"sentinel": f"monitor tasks 127.0.0.1 {master.port} 1", "tls-replication": "yes"}
    port = make_redis(lines, tls=ca, program="redis-sentinel").port
    trusting, doubting = {"ssl_ca_certs": ca.cert}, {"ssl": True}

    def use(of_master, of_sentinels):
        options = {"master_name": "tasks", "sentinel_kwargs": of_sentinels}
        url = f"sentinel://127.0.0.1:{port}"
        with opened(make_broker, broker_url=url, broker_use_ssl=of_master, broker_transport_options=options):
            pass

    use(trusting, trusting)
    with pytest.raises(StoreMisconfigured, match=f"{port} has a certificate that is not trusted"):
        use(trusting, doubting)
    with pytest.raises(StoreMisconfigured, match=f"{master.port} has a certificate that is not trusted"):
        use(doubting, trusting)


@pytest.mark.proof
def test_a_redirection_in_a_cluster_keeps_tls(make_redis, ca):
    def node():
        return make_redis({"cluster-enabled": "yes", "tls-cluster": "yes", "cluster-port": str(free_port())}, tls=ca)

    owner, other = node(), node()
    with owner.client() as first, other.client() as second:
        first.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        second.execute_command(
            "CLUSTER", "MEET", "127.0.0.1", owner.port, first.config_get("cluster-port")["cluster-port"]
        )
        eventually(
            lambda: all("ok" in str(each.execute_command("CLUSTER INFO")["cluster_state"]) for each in (first, second))
        )
        with opened(make_backend, result_backend=other.url(cluster="true", ssl_ca_certs=ca.cert)) as store:
            store.kv.set("key", b"value", None)
        assert first.dbsize() == 1
    assert_bad_certificates_are_reported(other.url(cluster="true"), ca)


# ---------------------------------------------------------------- SQL


@pytest.fixture(scope="module", params=[PostgresServer, pytest.param(MariaDbServer, marks=pytest.mark.proof)])
def database(request, ca):
    with request.param(tls=ca) as server:
        yield server


def session_of(store):
    """Return the TLS version and the cipher that the server reports for a connection of the store."""
    if store.database.family == "postgresql":
        query = "SELECT version, cipher FROM pg_stat_ssl WHERE pid = pg_backend_pid()"
        return tuple(store.database.read(lambda conn: conn.exec_driver_sql(query).one()))
    status = dict(store.database.read(lambda conn: conn.exec_driver_sql("SHOW SESSION STATUS").all()))
    return status["Ssl_version"], status["Ssl_cipher"]


@pytest.mark.parametrize("make", [make_broker, make_backend])
def test_broker_use_ssl_takes_effect_on_a_database(make, database, ca):
    tls, is_postgres = {"ca_certs": ca.cert, "ssl_max_version": "TLSv1.2"}, isinstance(database, PostgresServer)
    tls |= {} if is_postgres else {"ssl_ciphers": CIPHER}
    with opened(make, broker_url=database.new_database(), broker_use_ssl=tls) as store:
        version, cipher = session_of(store)
    assert version == "TLSv1.2"
    assert is_postgres or cipher == CIPHER


def test_a_database_is_verified_unless_that_is_switched_off(database, ca):
    url = database.new_database()
    assert_bad_certificates_are_reported(url, ca)
    connect(url.replace("127.0.0.1", "localhost"), ca_certs=ca.cert, check_hostname=False)
    connect(url.replace("127.0.0.1", "localhost"), cert_reqs="none")


def test_connections_are_not_shared_between_different_tls_options(database, ca):
    url = database.new_database().replace("127.0.0.1", "localhost")
    with (
        opened(make_broker, broker_url=url, broker_use_ssl={"ca_certs": ca.cert, "check_hostname": False}),
        pytest.raises(StoreMisconfigured, match="not trusted"),
    ):
        connect(url, ca_certs=ca.cert)


def test_the_drivers_own_parameter_for_an_authority_also_verifies_the_host_name(database, ca):
    """By themselves, libpq 17 (`sslmode=prefer`) and PyMySQL 1.2 (`ssl_ca` as an argument) accept any name."""
    url, own = (
        database.new_database(),
        {"sslrootcert" if isinstance(database, PostgresServer) else "ssl_ca": str(ca.cert)},
    )
    for query, options in ((f"?{urlencode(own)}", {}), ("", {"connect_args": own})):
        with opened(make_broker, broker_url=url + query, broker_transport_options=options) as broker:
            assert session_of(broker)[0]
        wrong = url.replace("127.0.0.1", "localhost") + query
        with (
            pytest.raises(StoreMisconfigured, match="not trusted"),
            opened(make_broker, broker_url=wrong, broker_transport_options=options),
        ):
            pass


def test_a_database_verifies_each_new_connection_with_the_current_file(database, ca, tmp_path):
    url = database.new_database()
    trusted = tmp_path / "trusted.crt"
    own_name = "sslrootcert" if isinstance(database, PostgresServer) else "ssl_ca"
    for options in ({"ssl_ca_certs": str(trusted)}, {"connect_args": {own_name: str(trusted)}}):
        given = {"broker_url": url, "broker_transport_options": options}
        shutil.copy(ca.cert, trusted)
        with opened(make_broker, **given) as broker:
            assert session_of(broker)[0]
        shutil.copy(ca.expired(), trusted)
        with pytest.raises(StoreMisconfigured, match="not trusted"), opened(make_broker, **given):
            pass


def test_without_options_a_database_uses_the_tls_that_its_server_offers(database):
    with opened(make_broker, broker_url=database.new_database()) as broker:
        assert session_of(broker)[0]


def test_a_database_accepts_a_client_certificate(database, ca):
    url, own = database.new_database(), ca.certificate("certified")
    if isinstance(database, PostgresServer):
        sql(url, "CREATE ROLE certified LOGIN SUPERUSER")
    else:
        sql(url, "GRANT ALL ON *.* TO certified@localhost IDENTIFIED BY '' REQUIRE X509")
    url = re.sub(r"\w+@", "certified@", url)
    connect(url, ca_certs=ca.cert, certfile=own.cert, keyfile=own.key)
    with pytest.raises(StoreMisconfigured):
        connect(url, ca_certs=ca.cert)


def test_a_chord_waits_while_the_certificate_of_its_result_store_is_expired(database, ca, redis_url, tmp_path):
    if not isinstance(database, PostgresServer):
        pytest.skip("only PostgreSQL logs failed handshakes")
    trusted, url = Path(shutil.copy(ca.cert, tmp_path)), database.new_database()
    backend = f"{url}?ssl_ca_certs={trusted}"
    with (
        working(tmp_path, redis_url, backend) as worker,
        Celeriac(broker=redis_url, backend=backend, set_as_current=False) as app,
    ):
        held = app.signature("hold", ["go"])
        held_result = held.freeze()
        result = chord([held], app.signature("total")).delay()
        eventually(lambda: held_result.state == "HOLDING")
        shutil.copy(ca.expired(), trusted)
        sql(
            url,
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()",
        )
        before = database.log.read_text().count("certificate expired")
        (tmp_path / "go").touch()
        eventually(lambda: database.log.read_text().count("certificate expired") > before + 3)
        shutil.copy(ca.cert, trusted)
        assert result.get(timeout=WAIT_S) in worker.children


@pytest.mark.parametrize("name", ["postgres_server", pytest.param("mariadb_server", marks=pytest.mark.proof)])
def test_a_database_without_tls_is_not_used(name, request):
    with pytest.raises(StoreMisconfigured, match="does not offer TLS"):
        connect(request.getfixturevalue(name).root, cert_reqs="none")


@pytest.mark.proof
def test_broker_use_ssl_takes_effect_on_djangos_database(postgres_server):
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "test"}
    database |= {"HOST": "127.0.0.1", "PORT": postgres_server.port}
    program = f"""
import celeriac, django.conf
django.conf.settings.configure(DATABASES={{"default": {database!r}}})
celeriac.Celeriac(broker="django://", broker_use_ssl=True).send_task("any")
"""
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert "does not offer TLS" in ran.stderr.splitlines()[-1]


# ---------------------------------------------------------------- loading certificates


@pytest.fixture
def system_file(ca, tmp_path, monkeypatch):
    """The file of the system's authorities, which no earlier test has loaded."""
    path = Path(shutil.copy(ca.cert, tmp_path / "system.crt"))
    monkeypatch.setenv("SSL_CERT_FILE", str(path))
    return path


@pytest.mark.parametrize(
    ("scheme", "options"),
    [
        *((scheme, {"ssl": True}) for scheme in ("redis", "amqp", "postgresql", "mysql")),
        ("mysql", {}),
        ("mysql", {"connect_args": {"ssl_verify_cert": True}}),
    ],
)
@pytest.mark.usefixtures("system_file")
def test_the_attempts_to_reach_a_server_that_is_down_load_the_certificates_once(scheme, options, monkeypatch):
    loads = []
    monkeypatch.setattr(ssl.SSLContext, "load_default_certs", lambda *args: loads.append(args))
    given = {"broker_url": f"{scheme}://user@127.0.0.1:1/0", "broker_transport_options": options}
    for _ in range(3):
        with pytest.raises(StoreUnavailable), opened(make_broker, **given):
            pass
    assert len(loads) == 1


@pytest.mark.parametrize("change", ["overwritten", "replaced", "relinked"])
@pytest.mark.parametrize("name", ["system", "ca_certs", "certfile", "keyfile"])
def test_a_renewed_file_is_loaded_at_once(name, change, ca, system_file, tmp_path):
    own = ca.certificate("client")
    originals = {"ca_certs": ca.cert, "certfile": own.cert, "keyfile": own.key}
    paths = {each: Path(shutil.copy(original, tmp_path / each)) for each, original in originals.items()}
    tls = TlsOptions() if name == "system" else TlsOptions(**{each: str(path) for each, path in paths.items()})
    path = paths.get(name, system_file)
    renewed = Path(shutil.copy(path, tmp_path / "renewed"))
    if change == "relinked":  # as in a secret that Kubernetes mounts
        path.symlink_to(path.rename(tmp_path / "first"))
    before = tls.context()
    assert tls.context() is before

    if change == "overwritten":
        path.write_text(f"{path.read_text()}\n")
    elif change == "replaced":
        renewed.replace(path)
    else:
        path.unlink()
        path.symlink_to(renewed)
    assert tls.context() is not before


def test_certificates_are_loaded_again_after_a_while(tmp_path, monkeypatch):
    monkeypatch.setattr(tls_contexts, "_REUSE_S_MAX", 0.0)
    tls = TlsOptions(ca_path=str(tmp_path))
    assert tls.context() is not tls.context()


# ---------------------------------------------------------------- further real servers


def test_mongodb_uses_tls_with_celerys_names_and_with_its_own(ca, tmp_path):
    pytest.importorskip("pymongo")
    program, port = HOME / "mongodb/bin/mongod", free_port()
    if not program.exists():
        pytest.skip("`scripts/servers install mongodb` installs the server")
    pem = tmp_path / "both.pem"
    pem.write_text("".join(each.read_text() for each in ca.certificate("server")))
    url, tls = f"mongodb://127.0.0.1:{port}/tasks", {"ca_certs": ca.cert, "certfile": pem}
    own = {"tlsCAFile": str(ca.cert), "tlsCertificateKeyFile": str(pem)}
    command = [program, f"--dbpath={tmp_path}", f"--port={port}", "--bind_ip=127.0.0.1", "--nounixsocket"]
    command += ["--tlsMode=requireTLS", *(f"--{name}={value}" for name, value in own.items())]
    server = Process(tmp_path, "mongod", list(map(str, command)), lambda: connect(url, **tls))
    try:
        server.start()
        connect(url, **own)
        connect(f"{url}?{urlencode(own)}")
        connect(f"{url}?appname=a&ssl_ca_certs={ca.cert}&ssl_certfile={pem}")
        connect(url.replace("127.0.0.1", "localhost"), **tls, check_hostname=False)
        connect(url, certfile=pem, cert_reqs="none")
        with pytest.raises(StoreMisconfigured, match="not trusted"):
            connect(url.replace("127.0.0.1", "localhost"), **tls)
    finally:
        server.kill()
