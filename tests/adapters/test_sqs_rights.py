"""SQS under the policy that `celeriac schema` prints. The emulators have no IAM, so a proxy applies the policy."""

import json
import threading
import time
from contextlib import closing, contextmanager, suppress
from fnmatch import fnmatchcase
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

import pytest

from adapters import harness
from adapters.test_sqs import SYSTEM, message, opened
from celeriac import Celeriac, chord
from celeriac._core.model.message import Bury, Settlement
from celeriac.exceptions import AccessDenied, BrokerMisconfigured, BrokerRejected
from celeriac_conformance.broker.denials import BrokerDenialTests
from support.waiting import eventually


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        request = json.loads(body)
        action = "sqs:" + self.headers["X-Amz-Target"].rpartition(".")[2].removesuffix("Batch")
        queue = request.get("QueueName") or request.get("QueueUrl", "").rpartition("/")[2]
        arn = f"arn:aws:sqs:us-east-1:123456789012:{queue}"
        if self.server.allows(action, arn):
            with closing(HTTPConnection("127.0.0.1", self.server.onward_port, timeout=60)) as connection:
                connection.request("POST", self.path, body, dict(self.headers))
                response = connection.getresponse()
                status = response.status
                answer = response.read()
        else:
            status = 403
            answer = json.dumps({"__type": self.server.code, "message": f"{action} on {arn}"}).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(answer)))
        with suppress(ConnectionError):  # a worker has stopped during its long poll
            self.end_headers()
            self.wfile.write(answer)

    def log_message(self, *args):
        pass


@contextmanager
def restricted(url, allows, code="AccessDenied"):
    """Yield the URL of a proxy that answers with the error `code` unless ``allows(action, arn)``."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        server.onward_port = urlsplit(url).port
        server.allows = allows
        server.code = code
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"sqs://key:secret@127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


class TestDenials(harness.Conformance, BrokerDenialTests):
    system = SYSTEM

    def restricted_broker(self):
        url = self._stack.enter_context(restricted(self.url, lambda action, arn: arn.endswith("-q")))
        self._options[url] = self.options_for(self.url)
        return self.open_broker(url=url)


def test_an_error_of_unknown_extent_is_about_one_queue_only_if_a_lease_can_be_renewed(tmp_path):
    given = SYSTEM.fresh(tmp_path)
    refused = ["-other"]
    proxy = restricted(given["broker_url"], lambda action, arn: not arn.endswith(tuple(refused)), "InvalidSecurity")
    with proxy as url, opened(given | {"broker_url": url}) as broker:
        broker.publish([message("a", "q")])
        eventually(lambda: broker.take(["q"], 1, 0.1))
        with pytest.raises(AccessDenied, match="queue other"):
            broker.publish([message("b", "other")])
        refused.append("-q")
        with pytest.raises(BrokerMisconfigured) as raised:
            broker.publish([message("b", "other")])
        assert not isinstance(raised.value, AccessDenied)


def test_the_dead_letters_of_another_app_are_left_alone(tmp_path):
    given = SYSTEM.fresh(tmp_path)
    proxy = restricted(given["broker_url"], lambda action, arn: not arn.endswith("-payroll"))
    with opened(given) as owner, proxy as url, opened(given | {"broker_url": url}) as broker:
        owner.publish([message("mine", "q"), message("theirs", "payroll")])
        for _ in range(2):
            (delivery,) = eventually(lambda: owner.take(["q", "payroll"], 1, 0.1))
            owner.settle([Settlement(delivery.receipt, Bury("why"))])
        assert [(each.queue, each.dead) for each in broker.admin.depth()] == [("q", 1)]
        assert [each.message.id for each in broker.admin.dead(None, 10)] == ["mine"]
        assert (broker.admin.revive(["mine", "theirs"]), broker.admin.drop(["theirs"])) == (1, 0)
        assert [each.message.id for each in owner.admin.dead(None, 10)] == ["theirs"]


def test_a_delayed_message_that_may_not_be_copied_stays_in_the_worker(tmp_path):
    given = SYSTEM.fresh(tmp_path)
    proxy = restricted(given["broker_url"], lambda action, arn: action != "sqs:SendMessage")
    with opened(given) as owner, proxy as url, opened(given | {"broker_url": url}) as broker:
        owner.traits = owner.traits._replace(delay_max_s=0.0)  # as Celery sends it
        due_at = time.time() + 2
        owner.publish([message("a", "q", eta_at=due_at)])
        got = broker.take(["q"], 1, 0.0)
        broker._requeue_overdue(-3600.0)
        (delivery,) = got or eventually(lambda: broker.take(["q"], 1, 0.1))
        assert time.time() >= due_at
        assert not delivery.redelivered


def test_the_printed_policy_is_enough_and_a_denied_queue_does_not_stop_the_worker(tmp_path):
    given = SYSTEM.fresh(tmp_path)
    statements = []
    withdrawn = []
    denied = []

    def allows(action, arn):
        patterns = [pattern for each in statements if action in each["Action"] for pattern in each["Resource"]]
        if any(fnmatchcase(arn, pattern) for pattern in patterns) and not arn.endswith(tuple(withdrawn)):
            return True
        denied.append((action, arn))
        return False

    with (
        restricted(given["broker_url"], allows) as url,
        harness.staged(tmp_path, **given | {"broker_url": url}) as site,
    ):
        statements += json.loads(site.cli("schema", "grant").stdout)["Statement"]
        worker = site.begin()
        header = [site.task("add", 1, 2), site.task("add", 3, 4).set(countdown=1)]
        assert chord(header, site.task("total"), app=site.app).delay().get(harness.WAIT_S) == 10
        assert "celery" in site.cli("queues").stdout
        assert worker.stop() == 0
        assert not denied

        withdrawn.append("-parked")
        site.task("unknown").delay()
        worker = site.begin("celeriac", "-c", "1", "-Q", "secret,celery")
        workflow = (site.task("add", 1, 2) | site.task("add", 3).set(queue="billing")).delay()
        with pytest.raises(BrokerRejected, match="queue billing"):
            workflow.get(harness.WAIT_S)
        eventually(lambda: "queue celeriac-parked cannot be written" in worker.output())
        assert site.task("add", 5, 6).delay().get(harness.WAIT_S) == 11
        assert "queue secret cannot be read" in worker.output()
        assert "does not answer" not in worker.output()
        assert "celeriac-parked cannot be listed" in site.cli("failures", "list", "--parked").stderr
        assert site.app.operations.queues.get("celery").parked == 0
        withdrawn.clear()
        eventually(lambda: site.app.operations.queues.get("celery").parked == 1, 30)


def test_predefined_queues_need_no_right_to_create_or_list_queues():
    pytest.importorskip("boto3")
    entry = {"url": "https://sqs.cn-north-1.amazonaws.com.cn/123/real", "region": "cn-north-1"}
    options = {"predefined_queues": {"celery": entry}}
    with Celeriac(broker="sqs://", broker_transport_options=options, set_as_current=False) as app:
        (statement,) = json.loads(app.operations.servers.requirements().grant)["Statement"]
    assert statement["Resource"] == ["arn:aws-cn:sqs:cn-north-1:123:real"]
    assert "sqs:CreateQueue" not in statement["Action"]
