#!/bin/sh
# kombu 5.7.0 on Azure Storage Queues (Azurite 3.35.0): a message is deleted from the service when it is received, before it
# is acknowledged. Celery's acks_late therefore cannot save the task of a killed worker.
# Seen: stored before: 1, while unacknowledged: 0
set -eu
folder=$(mktemp -d)
trap 'kill ${server:-} 2>/dev/null; wait; rm -rf "$folder"' EXIT
cd "$folder"
npm install --silent --prefix . azurite@3.35.0
key=$(printf finding | base64)
AZURITE_ACCOUNTS="shop:$key" node_modules/.bin/azurite-queue --queueHost 127.0.0.1 --queuePort 18683 \
    --silent --inMemoryPersistence --skipApiVersionCheck --disableTelemetry >/dev/null &
server=$!
python3 -m venv venv
venv/bin/python -m pip install -q --no-compile kombu==5.7.0 azure-storage-queue==12.18.2 azure-identity==1.27.1
venv/bin/python - "$key" <<'PROGRAM'
import sys

from azure.storage.queue import QueueClient
from kombu import Connection

ACCOUNT = "http://localhost:18683/shop"
stored = QueueClient(ACCOUNT, "jobs", {"account_name": "shop", "account_key": sys.argv[1]})
stored.create_queue()
with Connection(f"azurestoragequeues://{sys.argv[1]}@{ACCOUNT}") as connection:
    queue = connection.SimpleQueue("jobs", no_ack=False)
    queue.put("work")
    before = stored.get_queue_properties().approximate_message_count
    message = queue.get(timeout=10)
    during = stored.get_queue_properties().approximate_message_count  # includes invisible messages
    assert not message.acknowledged
    message.ack()
print(f"stored before: {before}, while unacknowledged: {during}")
assert (before, during) == (1, 0)
PROGRAM
