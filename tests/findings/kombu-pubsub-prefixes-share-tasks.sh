#!/bin/sh
# kombu 5.7.0 on Pub/Sub (pstest 2.9.0): queue_name_prefix separates subscriptions but not topics, so two Celery 5.7.0 apps in
# one project that differ in their prefix both get each task.
# Seen: {'production-celery': 2, 'staging-celery': 1}
set -eu
folder=$(mktemp -d)
trap 'kill ${server:-} 2>/dev/null; wait; rm -rf "$folder"' EXIT
cd "$folder"
cat >main.go <<'PROGRAM'
package main

import "cloud.google.com/go/pubsub/v2/pstest"

func main() {
	pstest.NewServerWithAddress("127.0.0.1:18681")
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
PUBSUB_EMULATOR_HOST=127.0.0.1:18681 venv/bin/python - <<'PROGRAM'
import subprocess
import sys

from google.cloud import pubsub_v1

SEND = """
import sys, time
from celery import Celery

app = Celery(broker="gcpubsub://projects/shop", broker_transport_options={"queue_name_prefix": sys.argv[1]})
app.send_task("charge")
time.sleep(2)  # the client publishes in the background
"""
for prefix in ("production-", "staging-"):
    subprocess.run([sys.executable, "-c", SEND, prefix], check=True)
client = pubsub_v1.SubscriberClient()
seen = {
    name: len(client.pull(subscription=f"projects/shop/subscriptions/{name}", max_messages=9).received_messages)
    for name in ("production-celery", "staging-celery")
}
print(seen)
assert seen == {"production-celery": 2, "staging-celery": 1}
PROGRAM
