#!/bin/sh
# RabbitMQ 4.2.5: declaring a queue again renews its x-expires if it is a classic queue, but not if it is a quorum queue. That
# one is deleted with its messages, and the next declaration creates an empty one, so the client sees no error.
# Seen: messages left {'classic': 1, 'quorum': 0}
set -eu
folder=$(mktemp -d)
trap 'kill ${server:-} ${mapper:-} 2>/dev/null; wait; rm -rf "$folder"' EXIT
micromamba create -qy -p "$folder/rabbit" -c conda-forge rabbitmq-server=4.2.5 >/dev/null
python3 -m venv "$folder/venv"
"$folder/venv/bin/python" -m pip install -q pika==1.3.2
printf '%s\n' 'listeners.tcp.default = 127.0.0.1:18682' 'distribution.listener.interface = 127.0.0.1' >"$folder/rabbitmq.conf"
export PATH="$folder/rabbit/bin:$PATH" HOME="$folder" ERL_EPMD_PORT=18389 RABBITMQ_DIST_PORT=18683 RUNNING_UNDER_SYSTEMD=true
export RABBITMQ_NODENAME=finding@localhost RABBITMQ_CONFIG_FILE="$folder/rabbitmq.conf"
export RABBITMQ_MNESIA_BASE="$folder/data" RABBITMQ_LOG_BASE="$folder/log"
epmd -address 127.0.0.1 & mapper=$!
"$folder/rabbit/lib/rabbitmq/sbin/rabbitmq-server" >/dev/null 2>&1 & server=$!
"$folder/venv/bin/python" - <<'PROGRAM'
import socket
import time

import pika

for _ in range(180):
    with socket.socket() as probe:
        if probe.connect_ex(("127.0.0.1", 18682)) == 0:
            break
    time.sleep(1)
connection = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", 18682))
channel = connection.channel()
channel.confirm_delivery()
kinds = ("classic", "quorum")


def declare(kind):
    arguments = {"x-queue-type": kind, "x-expires": 10_000}
    return channel.queue_declare(kind, durable=True, arguments=arguments).method.message_count


for kind in kinds:
    declare(kind)
    channel.basic_publish("", kind, b"order", mandatory=True)
for _ in range(12):
    connection.sleep(2)
    left = {kind: declare(kind) for kind in kinds}
connection.close()
print(f"messages left {left}")
assert left == {"classic": 1, "quorum": 0}
PROGRAM
