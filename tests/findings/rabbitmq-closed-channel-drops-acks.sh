#!/bin/sh
# RabbitMQ 4.2.5: a channel that acknowledges many messages from basic.get on a quorum queue, and then closes in good order, loses most
# of the acknowledgements. The messages are delivered again. A classic queue loses none, nor does a channel that waits first.
# Seen: back in the queue, of 200: {'classic, 0 s': 0, 'quorum, 0 s': 167, 'quorum, 2 s': 0}
set -eu
folder=$(mktemp -d)
trap 'kill ${server:-} ${mapper:-} 2>/dev/null; wait; rm -rf "$folder"' EXIT
micromamba create -qy -p "$folder/rabbit" -c conda-forge rabbitmq-server=4.2.5 >/dev/null
python3 -m venv "$folder/venv"
"$folder/venv/bin/python" -m pip install -q pika==1.3.2
printf '%s\n' 'listeners.tcp.default = 127.0.0.1:18792' 'distribution.listener.interface = 127.0.0.1' >"$folder/rabbitmq.conf"
export PATH="$folder/rabbit/bin:$PATH" HOME="$folder" ERL_EPMD_PORT=18499 RABBITMQ_DIST_PORT=18793 RUNNING_UNDER_SYSTEMD=true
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
        if probe.connect_ex(("127.0.0.1", 18792)) == 0:
            break
    time.sleep(1)
connection = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", 18792))
channel = connection.channel()
channel.confirm_delivery()
seen = {}
for kind, wait_s in (("classic", 0), ("quorum", 0), ("quorum", 2)):
    queue = f"{kind}, {wait_s} s"
    channel.queue_declare(queue, durable=True, arguments={"x-queue-type": kind})
    for _ in range(200):
        channel.basic_publish("", queue, b"order")
    with connection.channel() as reader:
        tags = [reader.basic_get(queue)[0].delivery_tag for _ in range(200)]
        reader.basic_ack(tags[-1], multiple=True)
        time.sleep(wait_s)
    connection.sleep(3)
    seen[queue] = channel.queue_declare(queue, passive=True).method.message_count
connection.close()
print(f"back in the queue, of 200: {seen}")
assert seen["quorum, 0 s"] > 0 == seen["classic, 0 s"] == seen["quorum, 2 s"]
PROGRAM
