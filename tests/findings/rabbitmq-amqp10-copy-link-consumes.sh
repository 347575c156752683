#!/bin/sh
# RabbitMQ 4.2.5, AMQP 1.0: a link that asks for copies (distribution mode "copy", a queue browser) is not refused, but gets
# the messages themselves, so a browser that accepts what it receives empties the queue.
# Seen: browsed ['a', 'b'], then left []
set -eu
folder=$(mktemp -d)
trap 'kill ${server:-} ${mapper:-} 2>/dev/null; wait; rm -rf "$folder"' EXIT
micromamba create -qy -p "$folder/rabbit" -c conda-forge rabbitmq-server=4.2.5 >/dev/null
python3 -m venv "$folder/venv"
"$folder/venv/bin/python" -m pip install -q python-qpid-proton==0.40.0
printf '%s\n' 'listeners.tcp.default = 127.0.0.1:18672' 'distribution.listener.interface = 127.0.0.1' >"$folder/rabbitmq.conf"
export PATH="$folder/rabbit/bin:$PATH" HOME="$folder" ERL_EPMD_PORT=18369 RABBITMQ_DIST_PORT=18673 RUNNING_UNDER_SYSTEMD=true
export RABBITMQ_NODENAME=finding@localhost RABBITMQ_CONFIG_FILE="$folder/rabbitmq.conf"
export RABBITMQ_MNESIA_BASE="$folder/data" RABBITMQ_LOG_BASE="$folder/log"
epmd -address 127.0.0.1 & mapper=$!
"$folder/rabbit/lib/rabbitmq/sbin/rabbitmq-server" >/dev/null 2>&1 & server=$!
"$folder/venv/bin/python" - <<'PROGRAM'
import socket
import time

from proton import Message, Timeout
from proton.reactor import Copy
from proton.utils import BlockingConnection

for _ in range(180):
    with socket.socket() as probe:
        if probe.connect_ex(("127.0.0.1", 18672)) == 0:
            break
    time.sleep(1)
connection = BlockingConnection("amqp://guest:guest@127.0.0.1:18672", allowed_mechs="PLAIN", allow_insecure_mechs=True)
sender = connection.create_sender("/queue/orders")
for body in "ab":
    sender.send(Message(body))


def read(options):
    receiver, bodies = connection.create_receiver("/queue/orders", options=options), []
    try:
        while True:
            bodies.append(receiver.receive(timeout=3).body)
            receiver.accept()
    except Timeout:
        receiver.close()
    return bodies


browsed, left = read(Copy()), read(None)
connection.close()
print(f"browsed {browsed}, then left {left}")
assert (browsed, left) == (["a", "b"], [])
PROGRAM
