"""A RabbitMQ user with exactly the permissions that `celeriac schema` prints. Only the relay is made earlier."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import pytest

from celeriac import Celeriac, chord
from celeriac._core.model.stores.entities import Broadcast, Exchange, Queue
from celeriac.exceptions import AccessDenied, BrokerRejected, BrokerUnavailable, CeleriacError
from celeriac.operations import FailureFilter
from support.reruns import never_rerun
from support.servers.rabbit import PATIENT, RabbitServer, Vhost
from support.servers.tls import Authority
from support.waiting import SCALE, eventually
from support.workers import Site

pytestmark = pytest.mark.slow

JOBS = Path(__file__).parents[3] / "support/apps/rights_jobs.py"
WAIT_S = 30 * SCALE
BROKEN = FailureFilter(task="rights_jobs.broken")
PERMISSIONS = ("configure", "write", "read")


def listed_rights() -> list[tuple[str, str]]:
    with Celeriac(broker="amqp://", backend="redis://", set_as_current=False) as app:
        resources = app.operations.servers.requirements().resources
    return sorted({(each.name, right) for each in resources for right in each.rights})


def patterns_in(grant: str) -> dict[str, str]:
    return dict(zip(PERMISSIONS, shlex.split(grant)[-3:], strict=True))


class Tenant(Site):
    """The app with a user of its own, and the tasks that the broker has accepted from it."""

    def __init__(self, folder: Path, vhost: Vhost, stack: ExitStack, backend: str = "", **parameters: object) -> None:
        url = vhost.url(user=vhost.name, **PATIENT, **parameters)
        super().__init__(folder, JOBS, url, backend or f"sqlite:///{folder}/results.db")
        self.vhost = vhost
        vhost.server.make_user(vhost.name)
        stack.callback(vhost.server.drop_user, vhost.name)
        stack.callback(self.close)
        self.patterns = patterns_in(self.cli("schema").stdout.splitlines()[-1])
        self.errors: list[str] = []
        self.values: list[tuple[Any, object]] = []
        self.letters: set[str] = set()

    def grant(self, **changed: str) -> None:
        self.vhost.server.allow(self.vhost.name, self.vhost.name, **self.patterns | changed)

    def attempt(self, act: Callable[[], Any]) -> Any:
        try:
            return act()
        except CeleriacError as exc:
            self.errors.append(str(exc))
            return None

    def total(self, *args: Any) -> Any:
        return self.app.signature("rights_jobs.total", args)

    def send_each_kind(self) -> None:
        for name in ("unknown", "rejected"):
            if result := self.attempt(self.app.signature(f"rights_jobs.{name}").delay):
                self.letters.add(result.id)
        for signature, value in (
            (self.app.signature("rights_jobs.slow"), "slow"),
            (self.app.signature("rights_jobs.broken"), "repaired"),
            (self.app.signature("rights_jobs.retried"), "retried"),
            (self.total([1]), 1),
            (self.total([2]).set(countdown=2), 2),
            (chord([self.total([3]), self.total([4])], self.total(), app=self.app), 7),
        ):
            if result := self.attempt(signature.delay):
                self.values.append((result, value))

    def answers_ping(self) -> bool:
        with suppress(BrokerUnavailable):  # the first broadcast has only a second to open its channel
            return bool(self.app.control.ping(timeout=5, limit=1))
        return False

    def dead_or_parked(self) -> set[str]:
        listed = self.app.operations.failures.list(FailureFilter(dead=True, parked=True))
        return {each.message.id for each in listed.tasks}

    def operate(self) -> None:
        self.attempt(self.dead_or_parked)
        self.attempt(lambda: self.app.control.ping(timeout=0.5, limit=1))
        self.attempt(lambda: self.app.operations._connections.broker().bus.subscribe(["celeryev/*"]).close())

    def assert_nothing_is_lost(self) -> None:
        self.release("slow")
        self.release("repair")

        def have_succeeded() -> bool:
            if self.app.operations.failures.list(BROKEN).tasks:
                self.app.operations.failures.retry(BROKEN)
            return all(self.app.AsyncResult(result.id).successful() for result, _ in self.values)

        with never_rerun():
            eventually(have_succeeded, WAIT_S)
            assert [result.get(WAIT_S) for result, _ in self.values] == [value for _, value in self.values]
            eventually(lambda: self.dead_or_parked() == self.letters, WAIT_S)


@pytest.fixture(scope="module")
def tls_server(tmp_path_factory: pytest.TempPathFactory, authority: Authority) -> Iterator[RabbitServer]:
    server = RabbitServer(tmp_path_factory.mktemp("rabbitmq-tls"), tls=authority)
    try:
        server.start()
        yield server
    finally:
        server.kill()


@pytest.fixture
def tls_tenant(tls_server: RabbitServer, authority: Authority, tmp_path: Path, last_cleanup: ExitStack) -> Tenant:
    vhost = tls_server.make_vhost()
    last_cleanup.callback(vhost.drop)
    return Tenant(tmp_path, vhost, last_cleanup, ssl_ca_certs=authority.cert)


@pytest.fixture
def tenant(rabbit_vhost: Vhost, tmp_path: Path, last_cleanup: ExitStack) -> Tenant:
    return Tenant(tmp_path, rabbit_vhost, last_cleanup)


@pytest.mark.delays
@pytest.mark.parametrize("fixture", ["tenant", pytest.param("tls_tenant", marks=pytest.mark.proof)])
@pytest.mark.usefixtures("kept_queues")
def test_the_printed_permissions_are_enough(
    fixture: str, request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture
) -> None:
    site: Tenant = request.getfixturevalue(fixture)
    site.grant()
    worker = site.start_worker("-c", "2", "-E")
    doctor = site.cli("doctor")  # before the unknown task, which it would report
    assert doctor.returncode == 0, doctor.stdout
    site.send_each_kind()
    assert not site.errors
    eventually(lambda: site.app.operations.failures.list(BROKEN).tasks, WAIT_S)
    eventually(site.answers_ping, WAIT_S)
    site.operate()
    assert [each["queue"] for each in json.loads(site.cli("queues", "--json", "--interval=0").stdout)] == ["celery"]
    eventually(lambda: any(name.startswith("celeriac.hold.") for name in site.vhost.names()), WAIT_S)
    site.assert_nothing_is_lost()
    assert worker.stop() == 0
    assert not site.errors
    assert "permission" not in (worker.output() + doctor.stdout + caplog.text).replace(site.folder.name, "")
    if isinstance(site.vhost.server, RabbitServer):  # it also logs the refusals that a client ignores
        logs = "".join(path.read_text() for path in site.vhost.server.folder.glob("log/*.log"))
        assert f"user '{site.vhost.name}'" in logs
        assert f"refused for user '{site.vhost.name}'" not in logs


@pytest.mark.never_rerun
@pytest.mark.proof
@pytest.mark.parametrize(("name", "right"), listed_rights())
def test_a_missing_permission_is_named_and_no_task_is_lost(
    tls_tenant: Tenant, name: str, right: str, caplog: pytest.LogCaptureFixture
) -> None:
    site = tls_tenant
    names = re.escape(name).replace(r"\*", r"\S*")
    site.grant(**{right: f"^(?!{names}$){site.patterns[right]}"})
    worker = site.start_worker("-c", "2", "-E")
    site.send_each_kind()
    error = re.compile(rf"lacks the permission (\w+ or )*{right}( or \w+)* on the \w+ {names}[ :;]")

    def is_named() -> bool:
        site.operate()
        return any(map(error.search, [worker.output(), caplog.text, *site.errors]))

    eventually(is_named, 10)
    if name not in {"celery", "amq.default"}:
        assert site.total([5]).apply_async(countdown=2).get(WAIT_S) == 5
    assert "does not answer, trying again" not in worker.output()
    site.release("slow")
    assert worker.stop() == 0
    site.grant()
    site.start_worker("-c", "2")
    site.assert_nothing_is_lost()


@pytest.mark.delays
def test_other_tasks_run_beside_denied_steps_delays_and_many_held_messages(
    rabbit_vhost: Vhost, tmp_path: Path, last_cleanup: ExitStack
) -> None:
    site = Tenant(tmp_path, rabbit_vhost, last_cleanup, "rpc://")
    site.grant(
        configure=r"^(?!celeriac\.parked|celery\.dead)" + site.patterns["configure"],
        write="^(?!celery_delayed_)" + site.patterns["write"],
    )
    denied = site.total().set(exchange="amq.topic", routing_key="billing")
    with pytest.raises(AccessDenied, match=r"write on the exchange amq\.topic"):
        denied.delay([])
    with site.app.batch():
        for name in ["rejected", *["unknown"] * 200]:
            site.send(name)
    worker = site.start_worker("-c", "1")
    with pytest.raises(BrokerRejected, match=r"write on the exchange amq\.topic"):
        (site.total([1]) | denied).delay().get(WAIT_S)
    assert site.send("retried").get(WAIT_S) == "retried"
    for queue in ("celeriac.parked", "celery.dead"):
        assert len(re.findall(f"keeping their messages: .*{queue}", worker.output())) == 1
    assert "does not answer, trying again" not in worker.output()


@pytest.mark.parametrize(
    ("settings", "right", "name"),
    [
        ({"task_routes": {"a": {"queue": "mail"}}}, "read", "mail.dead"),
        ({"task_routes": {"a": {"exchange": "shop", "routing_key": "a"}}}, "write", "shop"),
        ({"task_queues": [Queue("q", Exchange("shop", "topic"))]}, "read", "shop"),
        ({"task_queues": [Queue("q", queue_arguments={"x-dead-letter-exchange": "dlx"})]}, "write", "dlx"),
        ({"task_queues": [Broadcast("all")]}, "configure", "bcast.of-another-process"),
        ({"beat_schedule": {"a": {"task": "a", "schedule": 5, "options": {"queue": "night"}}}}, "write", "night"),
        ({"worker_direct": True}, "read", "celery@host.dq2"),
        ({"control_exchange": "shop"}, "write", "reply.shop.pidbox"),
        ({"event_queue_prefix": "watch"}, "configure", "watch.1"),
        ({"broker_url": "amqp://one;amqp://two"}, "configure", "celeriac.probe"),
        ({"result_backend": "amqp://"}, "read", "celery-task-meta-1"),
    ],
)
def test_a_setting_adds_its_permissions(settings: dict[str, Any], right: str, name: str) -> None:
    for given in ({}, settings):
        with closing(Celeriac(set_as_current=False)) as app:
            app.conf.update({"broker_url": "amqp://", **given})
            pattern = patterns_in(app.operations.servers.requirements().grant)[right]
        assert bool(re.search(pattern, name)) == bool(given)


@pytest.mark.never_rerun
def test_the_retry_of_a_denied_step_does_not_repeat_the_task_before_it(tenant: Tenant) -> None:
    tenant.grant()
    worker = tenant.start_worker("-c", "1")

    def step(name: str, **options: str) -> Any:
        return tenant.app.signature(f"rights_jobs.{name}", **options)

    workflows = [
        step("charge") | step("double", queue="billing") | step("double"),
        chord([step("charge"), step("charge")], step("total", queue="billing"), app=tenant.app),
        step("charge") | chord([step("double"), step("double", queue="billing")], step("total"), app=tenant.app),
    ]
    results = [workflow.delay() for workflow in workflows]
    eventually(lambda: all(tenant.app.AsyncResult(result.id).failed() for result in results), WAIT_S)
    assert worker.stop() == 0
    tenant.grant(**patterns_in(tenant.cli("schema", "grant", "-Q", "billing").stdout))
    failures = tenant.app.operations.failures
    assert [each.message.queue for each in failures.list().tasks] == ["billing"] * 3
    failures.retry(FailureFilter())
    tenant.start_worker("-c", "1", "-Q", "celery,billing")
    assert [result.get(WAIT_S) for result in results] == [4, 2, 4]
    with never_rerun():
        assert len(tenant.lines("charged")) == 4


def test_a_kept_failure_is_listed_and_retried_without_the_right_to_read_dead_letters(tenant: Tenant) -> None:
    tenant.grant(read=r"^(?!celeriac\.parked|celery\.dead)" + tenant.patterns["read"])
    *_, result = map(tenant.send, ["unknown", "rejected", "broken"])
    tenant.start_worker("-c", "1")
    eventually(lambda: tenant.app.operations.failures.list(BROKEN).tasks, WAIT_S)
    eventually(lambda: {"celeriac.parked", "celery.dead"} <= tenant.vhost.names(), WAIT_S)
    listed = tenant.cli("failures", "list")
    assert result.id in listed.stdout
    assert "lacks the permission read on the queue celery.dead" in listed.stderr
    tenant.release("repair")
    assert tenant.cli("retry", result.id).returncode == 0
    assert result.get(WAIT_S) == "repaired"


class Tokens:
    def get_credentials(self) -> tuple[str, str]:
        raise AssertionError("listing the rights needs no login")


@pytest.mark.parametrize(
    "settings", [{"broker_transport_options": {"credential_provider": Tokens}}, {"broker_login_method": "EXTERNAL"}]
)
def test_no_user_is_guessed_if_the_url_does_not_decide_it(settings: dict[str, Any]) -> None:
    with Celeriac(broker="amqps://host", set_as_current=False, **settings) as app:
        assert ' -p / "${RABBITMQ_USER:?}" ' in app.operations.servers.requirements().grant


def test_the_command_adds_queues_without_connecting_and_explains_other_brokers(tmp_path: Path) -> None:
    with closing(Site(tmp_path, JOBS, "amqp://shop:hidden@127.0.0.1:1/live")) as site:
        printed = site.cli("schema", "-Q", "reports", "--json").stdout
        refused = site.cli("-b", "redis://", "--result-backend", "redis://", "schema")
    assert "reports" in [each["name"] for each in json.loads(printed)["resources"]]
    assert json.loads(printed)["grant"].startswith("rabbitmqctl set_permissions -p live shop ")
    assert "hidden" not in printed
    assert "only for RabbitMQ, Kafka and SQS" in refused.stderr
