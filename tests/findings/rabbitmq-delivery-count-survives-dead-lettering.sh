#!/bin/sh
# RabbitMQ 4.2.5: a message that expires from one quorum queue into another takes its delivery count along if closed channels had
# returned it, but not if basic.nack had. Its first delivery from the second queue is then marked as a redelivery.
# Seen: (redelivered, x-delivery-count) {'close': (True, 3), 'nack': (False, None)}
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
import socket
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


def get(channel, queue):
    for _ in range(300):
        method, properties, _ = channel.basic_get(queue)
        if method:
            return method, properties
        connection.sleep(0.2)
    raise TimeoutError(queue)


seen = {}
for way in ("close", "nack"):
    channel.queue_declare(f"after-{way}", durable=True, arguments={"x-queue-type": "quorum"})
    arguments = {
        "x-queue-type": "quorum",
        "x-message-ttl": 10_000,
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": f"after-{way}",
        "x-dead-letter-strategy": "at-least-once",
        "x-overflow": "reject-publish",
    }
    channel.queue_declare(way, durable=True, arguments=arguments)
    channel.basic_publish("", way, b"order")
    for _ in range(3):
        with connection.channel() as reader:
            method, _ = get(reader, way)
            if way == "nack":
                reader.basic_nack(method.delivery_tag)
                connection.sleep(0.5)
    method, properties = get(channel, f"after-{way}")
    seen[way] = (method.redelivered, properties.headers.get("x-delivery-count"))
connection.close()
print(f"(redelivered, x-delivery-count) {seen}")
assert seen == {"close": (True, 3), "nack": (False, None)}
PROGRAM
