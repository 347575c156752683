"""Kafka as its owner runs it: with TLS, logins, ACLs and default timers, and without automatic topics."""

import argparse
import json
import re
import shlex
import time
from collections import Counter
from contextlib import ExitStack, closing

import pytest

from adapters import harness
from adapters.test_kafka import SYSTEM, ack, ids, message, take
from celeriac import chord
from celeriac._core.model.message import Bury, Message, Settlement
from celeriac.adapters.base.errors import QueueDenied, StoreLoginRefused
from celeriac.cli.failure import EXIT_CONFIG
from celeriac_conformance.broker.denials import BrokerDenialTests
from support.servers.catalog import kafka
from support.servers.ports import free_port
from support.servers.tls import Authority
from support.waiting import eventually

driver = pytest.importorskip("confluent_kafka")
admin = pytest.importorskip("confluent_kafka.admin")

WAIT_S = 60
DEAD = "celeriac-dead"
PARKED = "celeriac-parked"
DELAYED = "q.celeriac-delayed"
GROUPS = "*"
RIGHTS = [
    *(("q", right) for right in ("Read", "Write", "DescribeConfigs")),
    *((topic, right) for topic in (DELAYED, DEAD, PARKED) for right in ("Read", "Write", "DescribeConfigs", "Delete")),
    (GROUPS, "Read"),
]


class Owner:
    """The administrator of a server, whose listener without a login has all rights."""

    def __init__(self, port, login_port, authority):
        self.address = f"127.0.0.1:{port}"
        self.login_address = f"127.0.0.1:{login_port}"
        self.authority = authority
        self.client = admin.AdminClient({"bootstrap.servers": self.address, "log_level": 0})
        self.client.list_topics(timeout=WAIT_S)

    def acls(self):
        everything = admin.AclBindingFilter("ANY", None, "ANY", None, None, "ANY", "ANY")
        return set(self.client.describe_acls(everything).result(WAIT_S))

    def grant(self, *acls):
        finish(self.client.create_acls(list(acls)))
        eventually(lambda: self.acls().issuperset(acls), WAIT_S)

    def revoke(self, *acls):
        for each in acls:
            resource = (each.restype, each.name, each.resource_pattern_type)
            finish(self.client.delete_acls([admin.AclBindingFilter(*resource, None, None, each.operation, "ANY")]))
        eventually(lambda: self.acls().isdisjoint(acls), WAIT_S)

    def create(self, topic, partitions=1, settings=()):
        finish(self.client.create_topics([admin.NewTopic(topic, partitions, config=dict(settings))]))
        eventually(lambda: topic in self.client.list_topics(timeout=WAIT_S).topics, WAIT_S)

    def run(self, script):
        """Do what Kafka's tools would, which the server's package does not include."""
        parser = argparse.ArgumentParser()
        for name in ("topic", "group", "partitions", "resource-pattern-type", "allow-principal"):
            parser.add_argument(f"--{name}")
        for name in ("config", "operation"):
            parser.add_argument(f"--{name}", action="append")
        acls = []
        for line in script.splitlines():
            given, (program, *_) = parser.parse_known_args(shlex.split(line))
            if program == "kafka-topics.sh":
                self.create(given.topic, int(given.partitions), (each.split("=") for each in given.config))
                continue
            resource = ("topic", given.topic) if given.topic else ("group", given.group)
            acls += [
                acl(*resource, given.resource_pattern_type, each, given.allow_principal) for each in given.operation
            ]
        self.grant(*acls)


def finish(futures):
    for future in futures.values():
        future.result(WAIT_S)


def acl(kind, name, pattern, right, principal="User:ann"):
    return admin.AclBinding(kind, name, pattern, principal, "*", re.sub(r"\B([A-Z])", r"_\1", right), "ALLOW")


@pytest.fixture(scope="module")
def owner(tmp_path_factory):
    SYSTEM.require()
    authority = Authority(tmp_path_factory.mktemp("tls"))
    keystore = authority.folder / "server.pem"
    keystore.write_text("".join(each.read_text() for each in authority.certificate("server")))
    login = 'org.apache.kafka.common.security.plain.PlainLoginModule required user_ann="secret";'
    settings = {
        "listener.name.sasl_ssl.plain.sasl.jaas.config": login,
        "ssl.keystore.type": "PEM",
        "ssl.keystore.location": keystore,
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS",
        "auto.create.topics.enable": "false",
        "transaction.state.log.num.partitions": 1,
        "transaction.state.log.replication.factor": 1,
        "transaction.state.log.min.isr": 1,
    }
    port = free_port()
    with kafka.cluster(1, settings, sasl_port=port) as (node,):
        yield Owner(node.run.port, port, authority)


class Tenant:
    """An app with the queue `q`, whose user has no rights at first."""

    def __init__(self, owner, folder, stack):
        self.owner = owner
        self.prefix = f"{harness.Place(folder, 0).name}."
        self._folder = folder
        self._stack = stack

    def settings(self, password="secret", **options):
        """Without a password, the settings are those of the owner."""
        options = {"queue_name_prefix": self.prefix, "num_partitions": 1, **options}
        url = f"kafka://{self.owner.address}"
        if password:
            url = f"kafka://ann:{password}@{self.owner.login_address}"
            options["security_protocol"] = "SASL_SSL"
            options["sasl_mechanism"] = "PLAIN"
            options["kafka_common_config"] = {"ssl.ca.location": str(self.owner.authority.cert)}
        return {
            "broker_url": url,
            "broker_transport_options": options,
            "task_default_queue": "q",
            "broker_connection_timeout": 20,  # the first TLS handshake of a new server is slow
        }

    def broker(self, **options):
        broker = self._stack.enter_context(closing(SYSTEM.adapter(self.settings(**options))))
        broker.open()
        return broker

    def deploy(self, **options):
        """Run the commands of `celeriac schema`, and return the app's site."""
        store = f"sqlite:///{self._folder}/state.db"
        settings = self.settings(**options) | {"result_backend": store, "state_backend": store}
        site = harness.AdapterSite(self._folder, settings, self._stack)
        self.owner.run(output_of(site, "schema", "grant"))
        return site

    def acl(self, name, right):
        if name == GROUPS:
            return acl("group", self.prefix, "prefixed", right)
        return acl("topic", self.prefix + name, "literal", right)

    def denial(self, name, right):
        if name == GROUPS:
            return f"denied Read on the group {self.prefix}q-consumer-group*"
        return f"denied {right} on the topic {self.prefix}{name};"


@pytest.fixture
def tenant(owner, tmp_path):
    owner.revoke(*owner.acls())
    with ExitStack() as stack:
        yield Tenant(owner, tmp_path, stack)


def output_of(site, *arguments):
    done = site.cli(*arguments)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def counts(broker):
    (depth,) = broker.admin.depth(["q"])
    return +Counter({name: getattr(depth, name) for name in ("ready", "claimed", "delayed", "dead", "parked")})


def bury(broker, deliveries):
    broker.settle([Settlement(each.receipt, Bury("why")) for each in deliveries])


class TestDenials(BrokerDenialTests):
    shared = True

    @pytest.fixture(autouse=True)
    def _with_tenant(self, tenant):
        self.tenant = tenant
        self.broker = tenant.broker(password=None)

    def setup_method(self):
        """The fixture opens the broker instead."""

    def teardown_method(self):
        """The fixture closes it."""

    def restricted_broker(self):
        self.tenant.owner.grant(*(self.tenant.acl(name, right) for name, right in RIGHTS if name in {"q", GROUPS}))
        return self.tenant.broker()


def test_a_wrong_password_is_refused_and_not_shown(tenant):
    with pytest.raises(StoreLoginRefused) as caught:
        tenant.broker(password="hunter2")
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("options", [{}, {"queue_name_prefix": ""}], ids=["with a prefix", "with Celery's names"])
def test_the_printed_rights_are_enough(tenant, options):
    site = tenant.deploy(num_partitions=3, **options)
    worker = site.begin()
    sent_at = time.time()
    countdowns = {delay_s: site.task("now").apply_async(countdown=delay_s) for delay_s in (1, 25)}
    assert chord([site.task("add", 1, 2), site.task("add", 3, 4)], site.task("total")).delay().get(WAIT_S) == 10

    failed = site.task("touch", "missing/file").delay()
    eventually(lambda: site.app.operations.failures.find(failed.id), WAIT_S)
    (site.folder / "missing").mkdir()
    output_of(site, "retry", failed.id)
    eventually(failed.successful, WAIT_S)

    unknown = site.task("of_the_next_release").delay()
    eventually(lambda: unknown.id in output_of(site, "failures", "list", "--parked", "--json"), WAIT_S)
    assert tenant.broker(**options).admin.drop([unknown.id]) == 1
    assert [each["queue"] for each in json.loads(output_of(site, "queues", "--json"))] == ["q"]
    findings = output_of(site, "doctor")

    for delay_s, result in countdowns.items():
        assert result.get(WAIT_S) >= sent_at + delay_s
    assert worker.stop() == 0
    assert not re.search("denied|refused|cannot", findings + site.logs())


@pytest.mark.never_rerun
@pytest.mark.parametrize(("name", "right"), RIGHTS)
def test_a_missing_right_is_named_and_no_task_is_lost(tenant, name, right):
    site = tenant.deploy()
    assert tenant.owner.acls() == {tenant.acl(*each) for each in RIGHTS}
    observer = tenant.broker(password=None)
    site.task("now").apply_async(countdown=3600)
    site.task("of_the_next_release").delay()
    site.task("step", "rejected", 0, "reject").delay()
    workflow = (site.task("add", 1, 2) | site.task("add", 4)).delay()
    last = site.task("step", "last").delay()

    tenant.owner.revoke(tenant.acl(name, right))
    is_readable = (name, right) not in {("q", "Read"), (GROUPS, "Read")}
    is_writable = (name, right) != ("q", "Write")
    worker = site.begin()
    doctor = site.cli("doctor")
    errors = re.findall(r"(?m)^(?!release:)\S+: error:.*", doctor.stdout)  # the unknown task may be one too
    assert bool(errors) == (not is_readable or not is_writable), doctor.stdout
    assert tenant.denial(name, right) in " ".join(doctor.stdout.split())
    eventually(lambda: tenant.denial(name, right) in site.logs(), WAIT_S)
    if is_readable:
        last.get(WAIT_S)
        assert site.app.control.ping(timeout=WAIT_S, limit=1)
    else:
        assert worker.process.wait(WAIT_S) == EXIT_CONFIG
        assert not re.search(r"\bready\b", worker.output())
    if not is_writable:
        failure = eventually(lambda: site.app.operations.failures.find(workflow.id), WAIT_S)
        assert tenant.denial(name, right) in str(failure)

    tenant.owner.grant(tenant.acl(name, right))
    if not is_readable:
        site.begin("celeriac", "-c", "2", "-Q", "denied,q")  # one readable queue is enough
    if not is_writable:
        output_of(site, "retry", workflow.id)
    eventually(lambda: workflow.result == 7, WAIT_S)
    eventually(lambda: counts(observer) == {"delayed": 1, "dead": 1, "parked": 1}, WAIT_S)
    assert sorted(site.steps()) == ["+last", "+rejected", "-last"]
    assert "does not answer" not in site.logs()


@pytest.mark.never_rerun
@pytest.mark.parametrize("name", ["q", GROUPS])
def test_a_task_that_ends_while_a_right_is_withdrawn_runs_once(tenant, name):
    site = tenant.deploy()
    site.begin()
    running = site.task("wait_for", "gate").delay()
    eventually((site.folder / "gate.starts").exists, WAIT_S)
    tenant.owner.revoke(tenant.acl(name, "Read"))
    (site.folder / "gate").touch()
    eventually(lambda: running.ready() and tenant.denial(name, "Read") in site.logs(), WAIT_S)
    tenant.owner.grant(tenant.acl(name, "Read"))
    assert site.task("add", 1, 2).delay().get(WAIT_S) == 3
    observer = tenant.broker(password=None)
    eventually(lambda: not counts(observer), WAIT_S)
    assert site.app.AsyncResult(running.id).result == "gate"
    assert (site.folder / "gate.starts").read_text() == "started\n"


def test_a_refused_request_names_the_right_and_changes_nothing(tenant):
    tenant.deploy()
    observer = tenant.broker(password=None)
    observer.publish([message(name) for name in ("a", "b", "ready")])
    bury(observer, take(observer, 2))
    for name, right, request in [
        ("q", "Write", lambda broker: broker.publish([message("c")])),
        ("q", "Read", counts),
        (GROUPS, "Read", counts),
        *((DEAD, each, lambda broker: broker.admin.drop(["a"])) for each in ("Read", "Write", "Delete")),
    ]:
        tenant.owner.revoke(tenant.acl(name, right))
        broker = tenant.broker()
        for _ in range(2):  # the driver reports some refusals only once
            with pytest.raises(QueueDenied, match=re.escape(tenant.denial(name, right))):
                request(broker)
        tenant.owner.grant(tenant.acl(name, right))
        assert counts(broker) == {"ready": 1, "dead": 2}


def test_the_dead_letters_of_another_app_are_left_alone(tenant):
    tenant.deploy()
    observer = tenant.broker(password=None)
    observer.publish([message("mine"), message("theirs", "payroll")])
    bury(observer, take(observer, 1) + take(observer, 1, "payroll"))
    own = tenant.broker().admin
    assert [(each.queue, each.dead) for each in own.depth()] == [("q", 1)]
    assert ids(own.dead(None, 10)) == ["mine"]
    assert (own.revive(["mine", "theirs"]), own.drop(["theirs"])) == (1, 0)
    assert ids(observer.admin.dead(None, 10)) == ["theirs"]


@pytest.mark.never_rerun
def test_purge_deletes_the_countdowns_of_a_killed_worker(tenant):
    site = tenant.deploy()
    worker = site.begin()
    site.task("now").apply_async(countdown=3600)
    # Joining a group takes longer than half of this lease, which must not count as an outage.
    with closing(SYSTEM.adapter(tenant.settings() | {"worker_lease_s": 4})) as broker:
        broker.open()
        cluster = broker._current()
        topics = [tenant.prefix + name for name in ("q", DELAYED)]
        eventually(lambda: [len(cluster.progress(each, [0])[0].unfinished) for each in topics] == [0, 1], WAIT_S)
        worker.kill_all()
        eventually(lambda: not any(map(cluster.has_members, topics)), WAIT_S)
        assert broker.admin.purge("q") == 1
        assert not counts(broker)


def test_a_user_without_rights_is_told_one_after_another(tenant):
    owner = tenant.owner
    topic = f"{tenant.prefix}q"
    group = f"{topic}-consumer-group"
    broker = tenant.broker()
    with pytest.raises(QueueDenied, match=tenant.denial("q", "Read")):
        counts(broker)
    owner.grant(*(tenant.acl(name, right) for name, right in RIGHTS if name == DEAD))
    assert f"create the topic {tenant.prefix}{DEAD}: the user lacks the right Create" in str(broker.notices())
    owner.revoke(*owner.acls())
    owner.grant(tenant.acl("q", "Read"))
    broker = tenant.broker()
    for right, text in [("Create", f"create the topic {topic}: .* Create"), ("Write", tenant.denial("q", "Write"))]:
        with pytest.raises(QueueDenied, match=text):
            broker.publish([message("a")])
        owner.grant(tenant.acl("q", right))
    broker.publish([message("a")])
    owner.grant(tenant.acl("q", "DescribeConfigs"), acl("group", group, "literal", "Read"))  # enough for Celery
    assert tenant.denial(GROUPS, "Read") in str(broker.notices())
    owner.grant(acl("group", group, "prefixed", "Read"))
    assert [(each.queue, each.ready) for each in broker.admin.depth()] == [("q", 1)]
    assert ids(take(broker, 1)) == ["a"]


def test_dead_letters_get_the_size_limit_of_the_queue_and_a_smaller_one_is_reported(tenant):
    tenant.owner.create(f"{tenant.prefix}q", settings={"max.message.bytes": "4000000"})
    tenant.owner.create(tenant.prefix + PARKED)
    sender = tenant.broker(password=None, kafka_producer_config={"message.max.bytes": 4_000_000})
    sender.publish([Message("large", "t", "q", b"{}", b"x" * sender.facts.body_bytes_max)])
    worker = tenant.broker(password=None)
    bury(worker, take(worker, 1))
    assert counts(worker) == {"dead": 1}
    (notice,) = [each for each in worker.notices() if "set max.message.bytes to 4000000" in each]
    assert PARKED in notice


def test_transactions_leave_no_false_count_lag_or_warning(tenant, caplog):
    topic = f"{tenant.prefix}q"
    broker = tenant.broker(password=None)
    broker.publish([message("a")])
    client = {"bootstrap.servers": tenant.owner.address, "log_level": 0}
    with closing(
        driver.Consumer(client | {"group.id": f"{topic}-consumer-group", "enable.auto.commit": False})
    ) as reader:
        partition = driver.TopicPartition(topic, 0, 0)
        reader.assign([partition])
        task = reader.poll(WAIT_S).value()
        producer = driver.Producer(client | {"transactional.id": topic})
        producer.init_transactions(WAIT_S)
        for end in (producer.commit_transaction, producer.abort_transaction, producer.commit_transaction):
            producer.begin_transaction()
            producer.produce(topic, task)
            producer.flush(WAIT_S)
            end(WAIT_S)
        eventually(lambda: reader.get_watermark_offsets(partition, WAIT_S) == (0, 7), WAIT_S)
        assert counts(broker) == {"ready": 3}
        ack(broker, take(broker, 3))
        assert not counts(broker)
        eventually(lambda: not broker.take(["q"], 1, 0.1) and reader.committed([partition])[0].offset == 7, 20)
    assert "are gone" not in caplog.text

    producer.begin_transaction()
    producer.produce(topic, task)
    producer.commit_transaction(WAIT_S)
    eventually(lambda: counts(broker) == {"ready": 1}, WAIT_S)
    broker.publish([message(f"m{number}") for number in range(1099)])
    assert [(each.ready, each.is_estimate) for each in broker.admin.depth(["q"])] == [(1100, True)]


def test_a_count_asks_for_all_partitions_at_once(tenant, capfd):
    broker = tenant.broker(
        password=None, num_partitions=12, kafka_consumer_config={"debug": "protocol", "log_level": 7}
    )
    broker.publish([message(f"m{number}") for number in range(100)])
    counts(broker)  # waits until each partition has a leader
    capfd.readouterr()
    assert counts(broker) == {"ready": 100}
    assert capfd.readouterr().err.count("Sent ListOffsetsRequest") == 2
