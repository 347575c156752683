#!/bin/sh
# Celery 5.7.0 with kombu 5.7.0 on Pub/Sub (pstest 2.9.0): a task for a queue whose routing key differs from its name is dropped
# without an error. The subscription selects the routing key, but the message carries the name of the queue.
# Seen: {'mail': 1, 'video': 0}
set -eu
folder=$(mktemp -d)
trap 'kill ${server:-} 2>/dev/null; wait; rm -rf "$folder"' EXIT
cd "$folder"
cat >main.go <<'PROGRAM'
package main

import "cloud.google.com/go/pubsub/v2/pstest"

func main() {
	pstest.NewServerWithAddress("127.0.0.1:18682")
	select {}
}
PROGRAM
go mod init finding 2>/dev/null
go get cloud.google.com/go/pubsub/v2/pstest@v2.9.0 2>/dev/null
go build -o server .
./server &
server=$!
python3 -m venv venv
venv/bin/python -m pip install -q --no-compile celery==5.7.0 kombu==5.7.0 google-cloud-pubsub==2.44.1 google-cloud-monitoring==2.32.0
PUBSUB_EMULATOR_HOST=127.0.0.1:18682 venv/bin/python - <<'PROGRAM'
import time

from celery import Celery
from google.cloud import pubsub_v1
from kombu import Exchange, Queue

app = Celery(broker="gcpubsub://projects/shop")
app.conf.task_queues = [
    Queue("mail", Exchange("mail"), routing_key="mail"),
    Queue("video", Exchange("media"), routing_key="media.video"),
]
client = pubsub_v1.SubscriberClient()
seen = {}
for name in ("mail", "video"):
    app.send_task("work", queue=name)
    time.sleep(2)  # the client publishes in the background
    pulled = client.pull(subscription=f"projects/shop/subscriptions/kombu-{name}", max_messages=9)
    seen[name] = len(pulled.received_messages)
print(seen)
assert seen == {"mail": 1, "video": 0}
PROGRAM
