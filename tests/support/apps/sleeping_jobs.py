"""The app of a worker on RabbitMQ whose node is woken by nothing periodic, so that a missing wakeup stops a task."""

from __future__ import annotations

import math
import os
import time
from pathlib import Path

from celeriac import Celeriac
from celeriac._core.pools import prefork
from celeriac._core.system.signals import Signals, block
from celeriac.adapters.amqp import broker
from celeriac.adapters.amqp.consumer import front_queues, node, prefetch, wakeups
from celeriac.worker import supervisor
from celeriac.worker.node import loop, threads

_NEVER_S = 3600.0

wakeups._IDLE_MAX_S = _NEVER_S
loop._WAIT_MAX_S = _NEVER_S
threads._STALL_S = _NEVER_S
# The replies to periodic requests arrive on the socket that the node watches, as do heartbeats.
front_queues.FRONT_POLL_S = math.inf
threads._UNPARK_FIRST_S = _NEVER_S
threads._UNPARK_MAX_S = _NEVER_S
# A delivery that the node overlooks would go back to the server, and wake it by arriving again.
if "RETURNS_DELIVERIES" not in os.environ:
    prefetch.WAIT_S = _NEVER_S

app = Celeriac("sleeping_jobs")
app.conf.broker_heartbeat = 0
app.conf.broker_connection_timeout = 30

# The worker's other threads and processes become idle at once, and then have no timers either.
if "ALL_SLEEP" in os.environ:
    node._IDLE_AFTER_S = 0.0
    node._IDLE_INTERVAL_S = _NEVER_S
    threads._IDLE_AFTER_S = 0.0
    threads._RECEIVE_S = _NEVER_S
    broker._SWEEP_S = _NEVER_S
    supervisor._WAIT_MAX_S = _NEVER_S
    prefork.SIGNAL_CHECK_MS = int(_NEVER_S * 1000)
    app.conf.worker_lease_s = _NEVER_S
    app.conf.broker_transport_options = {"amqp_relay_s": 0.1, "amqp_hold_ttl_s": 1.0}
    block(Signals.SIGCHLD)  # as the program that starts a worker may have done


@app.task
def start(name: str) -> None:
    with Path("starts").open("a") as starts:
        starts.write(f"{name}\n")


@app.task
def hold(name: str) -> None:
    """Keep a slot until the file ``NAME.go`` exists."""
    start(name)
    while not Path(f"{name}.go").exists():
        time.sleep(0.05)


@app.task(rate_limit="1/s")
def limited(name: str) -> None:
    start(name)
