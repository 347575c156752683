"""An app with each kind of work for which a worker copies a message on RabbitMQ. As a program it is the client.

Every start is appended to the file `starts`, and every confirmed call to `confirmed`.
"""

import json
import os
import time
from pathlib import Path

from celeriac import Celeriac
from celeriac.adapters.amqp.consumer.node import RELAY_S
from celeriac.exceptions import BackendUnavailable, BrokerUnavailable

_SEND_INTERVAL_S = 0.2
_BURSTS_PER_LONG_TASK = 5
"""The long tasks then take about three of the eight slots."""

app = Celeriac("shop", broker=os.environ["SHOP_BROKER"])
app.conf.task_default_queue_type = "quorum"
app.conf.state_backend = "redis://state:6379/0"


def append(name, entry):
    with Path(name).open("a") as file:
        file.write(json.dumps(entry) + "\n")


def record_start(request):
    append("starts", {"id": request.id, "retries": request.retries, "attempt": request.attempt})


@app.task(bind=True, name="plain")
def plain(self):
    record_start(self.request)
    append("ended", self.request.id)


@app.task(bind=True, name="retried")
def retried(self):
    record_start(self.request)
    if not self.request.retries:
        raise self.retry(countdown=2)
    append("ended", self.request.id)


@app.task(bind=True, name="limited", rate_limit="1/s")
def limited(self):
    record_start(self.request)
    append("ended", self.request.id)


@app.task(bind=True, name="long")
def long(self):
    record_start(self.request)
    time.sleep(RELAY_S + 2)
    append("ended", self.request.id)


def calls():
    """Yield signatures without an end. The limited calls come in bursts, so that most of them have to wait."""
    while True:
        yield long.s()
        for _ in range(_BURSTS_PER_LONG_TASK):
            yield from [limited.s()] * 5
            yield from [plain.s(), plain.s().set(countdown=3), retried.s()] * 5


def main():
    for call in calls():
        if Path("stop").exists():
            break
        try:
            append("confirmed", call.delay().id)
        except (BackendUnavailable, BrokerUnavailable) as exc:
            print(repr(exc), flush=True)
        time.sleep(_SEND_INTERVAL_S)
    Path("stopped").touch()


if __name__ == "__main__":
    main()
