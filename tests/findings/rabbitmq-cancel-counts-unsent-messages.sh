#!/bin/sh
# RabbitMQ 4.2.5: if a consumer of a quorum queue is cancelled right after an acknowledgement, the messages that were about to refill
# its window never reach the client, yet the next consumer receives them as redelivered. A pause before the cancellation avoids that.
# Seen: {'after 0 s': {'received': 50, 'redelivered': 50}, 'after 2 s': {'received': 100, 'redelivered': 0}}
set -eu
folder=$(mktemp -d)
trap 'kill ${server:-} ${mapper:-} 2>/dev/null; wait; rm -rf "$folder"' EXIT
micromamba create -qy -p "$folder/rabbit" -c conda-forge rabbitmq-server=4.2.5 >/dev/null
python3 -m venv "$folder/venv"
"$folder/venv/bin/python" -m pip install -q amqp==5.3.1
printf '%s\n' 'listeners.tcp.default = 127.0.0.1:18802' 'distribution.listener.interface = 127.0.0.1' >"$folder/rabbitmq.conf"
export PATH="$folder/rabbit/bin:$PATH" HOME="$folder" ERL_EPMD_PORT=18509 RABBITMQ_DIST_PORT=18803 RUNNING_UNDER_SYSTEMD=true
export RABBITMQ_NODENAME=finding@localhost RABBITMQ_CONFIG_FILE="$folder/rabbitmq.conf"
export RABBITMQ_MNESIA_BASE="$folder/data" RABBITMQ_LOG_BASE="$folder/log"
epmd -address 127.0.0.1 & mapper=$!
"$folder/rabbit/lib/rabbitmq/sbin/rabbitmq-server" >/dev/null 2>&1 & server=$!
"$folder/venv/bin/python" - <<'PROGRAM'
import socket
import time

import amqp

for _ in range(180):
    with socket.socket() as probe:
        if probe.connect_ex(("127.0.0.1", 18802)) == 0:
            break
    time.sleep(1)
connection = amqp.Connection("127.0.0.1:18802", confirm_publish=True)
connection.connect()
seen = {}
for pause_s in (0, 2):
    queue = f"after {pause_s} s"
    channel = connection.channel()
    channel.queue_declare(queue, durable=True, auto_delete=False, arguments={"x-queue-type": "quorum"})
    for _ in range(100):
        channel.basic_publish(amqp.Message("order"), routing_key=queue)
    received = []
    channel.basic_qos(0, 50, False)
    tag = channel.basic_consume(queue, callback=received.append)
    while len(received) < 50:
        connection.drain_events(timeout=30)
    channel.basic_ack(received[-1].delivery_tag, multiple=True)
    time.sleep(pause_s)
    channel.basic_cancel(tag)
    channel.callbacks[tag] = received.append  # so that the client rejects no late delivery itself
    time.sleep(2)
    rest = iter(lambda: channel.basic_get(queue, no_ack=True), None)
    redelivered = sum(message.delivery_info["redelivered"] for message in rest)
    seen[queue] = {"received": len(received), "redelivered": redelivered}
connection.close()
print(seen)
assert seen == {"after 0 s": {"received": 50, "redelivered": 50}, "after 2 s": {"received": 100, "redelivered": 0}}
PROGRAM
