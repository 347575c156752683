#!/bin/sh
# RabbitMQ 4.2.5: when a client's node is lost, a quorum queue returns the unacknowledged message of an active consumer, but
# not that of a consumer which the client had cancelled. The node's return does not free it either; a new leader then does.
# Seen: {'node lost': ['active'], 'node back': [], 'new leader': ['cancelled']}
set -eu
folder=$(mktemp -d)
trap 'kill ${mapper:-} 2>/dev/null; wait; rm -rf "$folder"' EXIT
micromamba create -qy -p "$folder/rabbit" -c conda-forge rabbitmq-server=4.2.5 >/dev/null
python3 -m venv "$folder/venv"
"$folder/venv/bin/python" -m pip install -q pika==1.3.2
export PATH="$folder/rabbit/lib/rabbitmq/sbin:$folder/rabbit/bin:$PATH" HOME="$folder" ERL_EPMD_PORT=18489
export RUNNING_UNDER_SYSTEMD=true RABBITMQ_MNESIA_BASE="$folder/data" RABBITMQ_LOG_BASE="$folder/log"
for number in 1 2 3; do
    {
        echo "listeners.tcp.default = 127.0.0.1:1878$number"
        echo 'distribution.listener.interface = 127.0.0.1'
        echo 'cluster_formation.peer_discovery_backend = classic_config'
        for peer in 1 2 3; do echo "cluster_formation.classic_config.nodes.$peer = node$peer@localhost"; done
    } >"$folder/node$number.conf"
done
(umask 077 && echo cookie >"$folder/.erlang.cookie")
epmd -address 127.0.0.1 & mapper=$!
"$folder/venv/bin/python" - <<'PROGRAM'
import os
import signal
import subprocess
import time

import pika

QUEUES = ("active", "cancelled")
nodes = {}


def start(number):
    settings = {
        "RABBITMQ_NODENAME": f"node{number}@localhost",
        "RABBITMQ_CONFIG_FILE": f"{os.environ['HOME']}/node{number}.conf",
        "RABBITMQ_DIST_PORT": f"1879{number}",
    }
    nodes[number] = subprocess.Popen(
        ["rabbitmq-server"], env={**os.environ, **settings}, stdout=subprocess.DEVNULL, start_new_session=True
    )


def power_off(number):
    node = nodes.pop(number)
    os.killpg(node.pid, signal.SIGKILL)
    node.wait()


def connect(number):
    parameters = pika.ConnectionParameters("127.0.0.1", 18780 + number, connection_attempts=180, retry_delay=1, heartbeat=0)
    return pika.BlockingConnection(parameters).channel()


def returned():
    time.sleep(30)
    channel = connect(3)
    return [queue for queue in QUEUES if channel.basic_get(queue, auto_ack=True)[0]]


try:
    for number in (1, 2, 3):
        start(number)
    leader, client, _ = map(connect, (1, 2, 3))
    leader.confirm_delivery()
    for queue in QUEUES:
        leader.queue_declare(queue, durable=True, arguments={"x-queue-type": "quorum"})
        leader.basic_publish("", queue, b"order", mandatory=True)
        channel = client.connection.channel()
        next(channel.consume(queue))
        if queue == "cancelled":
            channel.cancel()
    seen = {}
    power_off(2)
    seen["node lost"] = returned()
    start(2)
    connect(2)
    seen["node back"] = returned()
    subprocess.run(["rabbitmq-upgrade", "-n", "node1@localhost", "drain"], check=True, stdout=subprocess.DEVNULL)
    seen["new leader"] = returned()
finally:
    for number in list(nodes):
        power_off(number)
print(seen)
assert seen == {"node lost": ["active"], "node back": [], "new leader": ["cancelled"]}
PROGRAM
