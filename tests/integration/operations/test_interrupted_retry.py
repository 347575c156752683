"""A retry that is interrupted at the worst moment, on brokers where it publishes a letter and then removes it."""

from __future__ import annotations

from contextlib import closing
from signal import SIGHUP, SIGINT, SIGKILL, SIGTERM

import pytest

from celeriac._core.model.message import Bury, ErrorSummary, Settlement
from celeriac.cli.failure import EXIT_INTERRUPTED
from celeriac.operations import FailureFilter
from celeriac.operations.failed.actions import MAY_BE_SENT
from support.paths import APPS
from support.reruns import never_rerun
from support.waiting import WAIT_S, eventually
from support.workers import Site

pytestmark = pytest.mark.slow

VERDICTS = {
    "failure": Bury("failed: KeyError", by_task=True, error=ErrorSummary("KeyError", "'price'"), failed=True),
    "dead letter": Bury("given up"),
}
SENDERS = {
    "rabbit": "celeriac.adapters.amqp.client.publisher.publish",
    "files": "celeriac.adapters.extra.filesystem.broker._send",
}
IN_CI = {("rabbit", "failure", SIGHUP), ("rabbit", "failure", SIGKILL), ("files", "failure", SIGTERM)}
CASES = [
    pytest.param(broker, letter, signum, marks=() if (broker, letter, signum) in IN_CI else pytest.mark.proof)
    for broker, letter in (("rabbit", "failure"), ("rabbit", "dead letter"), ("files", "failure"))
    for signum in (SIGTERM, SIGINT, SIGHUP, SIGKILL)
]


@pytest.mark.never_rerun
@pytest.mark.parametrize(("broker", "letter", "signum"), CASES)
@pytest.mark.clean_store("retries all failures")
def test_a_second_retry_repeats_no_task_in_silence(request, redis_url, tmp_path, broker, letter, signum):
    url = request.getfixturevalue("rabbit_url") if broker == "rabbit" else f"filesystem://{tmp_path}/queues"
    with closing(Site(tmp_path, APPS / "interrupted_jobs.py", url, redis_url)) as site:
        task_id = site.send("charge", "order", ignore_result=True).id
        with closing(site.app._celeriac.make_broker()) as consumer:
            consumer.open()
            (delivery,) = eventually(lambda: consumer.take(["celery"], 1, 0.1))
            consumer.settle([Settlement(delivery.receipt, VERDICTS[letter])])
        site.start_worker("-c", "1", is_awaited=False)
        is_killed = signum == SIGKILL

        first = site.start_command("retry", "--all", "--yes", SIGNAL=str(int(signum)), AFTER=SENDERS[broker])
        assert first.wait(WAIT_S) == (-SIGKILL if is_killed else EXIT_INTERRUPTED)
        eventually(lambda: site.lines("runs"))
        site.app._celeriac.state_store.open("the test").delete_many(
            ["operations:retry"]
        )  # instead of waiting for the lock
        second = site.cli("retry", "--all", "--yes")
        assert second.returncode == 0, second.stderr
        assert (f"1 task: {MAY_BE_SENT}" in second.stderr) == is_killed
        assert (task_id in second.stderr) == is_killed

        if is_killed and broker == "rabbit":
            eventually(lambda: "A duplicate message" in site.worker.output())
        site.send("charge", "last")
        eventually(lambda: "last" in site.lines("runs"))
        with never_rerun():
            assert site.lines("runs").count("order") == (2 if is_killed and broker == "files" else 1)
        assert site.app.operations.failures.retrying(FailureFilter()).preview().count == 0
