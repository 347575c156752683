#!/bin/sh
# RabbitMQ 4.2.5: a quorum queue with at-least-once dead-lettering keeps the messages that their target has refused, but
# queue.declare and basic.get report it as empty. They are not sent on when the target has room again, until a timer fires.
# Seen: {'declared': 0, 'got': None, 'target after its purge': 0, 'listed by rabbitmqctl': 90}
set -eu
folder=$(mktemp -d)
trap 'kill ${server:-} ${mapper:-} 2>/dev/null; wait; rm -rf "$folder"' EXIT
micromamba create -qy -p "$folder/rabbit" -c conda-forge rabbitmq-server=4.2.5 >/dev/null
python3 -m venv "$folder/venv"
"$folder/venv/bin/python" -m pip install -q pika==1.3.2
printf '%s\n' 'listeners.tcp.default = 127.0.0.1:18692' 'distribution.listener.interface = 127.0.0.1' >"$folder/rabbitmq.conf"
export PATH="$folder/rabbit/bin:$PATH" HOME="$folder" ERL_EPMD_PORT=18399 RABBITMQ_DIST_PORT=18693 RUNNING_UNDER_SYSTEMD=true
export RABBITMQ_NODENAME=finding@localhost RABBITMQ_CONFIG_FILE="$folder/rabbitmq.conf"
export RABBITMQ_MNESIA_BASE="$folder/data" RABBITMQ_LOG_BASE="$folder/log"
epmd -address 127.0.0.1 & mapper=$!
"$folder/rabbit/lib/rabbitmq/sbin/rabbitmq-server" >/dev/null 2>&1 & server=$!
"$folder/venv/bin/python" - <<'PROGRAM'
import os
import socket
import subprocess
import time

import pika

for _ in range(180):
    with socket.socket() as probe:
        if probe.connect_ex(("127.0.0.1", 18692)) == 0:
            break
    time.sleep(1)
connection = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", 18692))
channel = connection.channel()
channel.confirm_delivery()
channel.queue_declare("target", durable=True, arguments={"x-max-length": 10, "x-overflow": "reject-publish"})
forwarding = {
    "x-queue-type": "quorum",
    "x-message-ttl": 1,
    "x-dead-letter-exchange": "",
    "x-dead-letter-routing-key": "target",
    "x-dead-letter-strategy": "at-least-once",
    "x-overflow": "reject-publish",
}
channel.queue_declare("source", durable=True, arguments=forwarding)
for _ in range(100):
    channel.basic_publish("", "source", b"order")
connection.sleep(5)
channel.queue_purge("target")
connection.sleep(10)

seen = {
    "declared": channel.queue_declare("source", passive=True).method.message_count,
    "got": channel.basic_get("source")[2],
    "target after its purge": channel.queue_declare("target", passive=True).method.message_count,
}
connection.close()
control = os.environ["HOME"] + "/rabbit/lib/rabbitmq/sbin/rabbitmqctl"
words = subprocess.check_output([control, "-s", "list_queues", "name", "messages"], text=True).split()
seen["listed by rabbitmqctl"] = int(words[words.index("source") + 1])
print(seen)
assert seen == {"declared": 0, "got": None, "target after its purge": 0, "listed by rabbitmqctl": 90}
PROGRAM
