#!/bin/sh
# Celery 5.7.0 with Consul 1.7.3: the first state of a task stays for good. Each write locks the key with a new session,
# and Consul's refusal of the second lock is ignored. With task_track_started or a retry, the result never arrives.
# Seen: state after storing STARTED and then SUCCESS: STARTED
set -eu
folder=$(mktemp -d)
micromamba create -qy -p "$folder/consul" -c conda-forge consul=1.7.3 >/dev/null
"$folder/consul/bin/consul" agent -dev -bind 127.0.0.1 -http-port 28500 -serf-lan-port 28501 -server-port 28502 \
    -dns-port=-1 -grpc-port=-1 -serf-wan-port=-1 -hcl disable_update_check=true >/dev/null &
server=$!
trap 'kill $server; rm -rf "$folder"' EXIT
curl -fs --retry 60 --retry-delay 1 --retry-all-errors http://127.0.0.1:28500/v1/health/service/consul?passing >/dev/null
sleep 5  # until the node is registered
python3 -m venv "$folder/venv"
"$folder/venv/bin/python" -m pip install -q celery==5.7.0 python-consul2==0.1.5
"$folder/venv/bin/python" - <<'PROGRAM'
from celery import Celery

app = Celery(backend="consul://127.0.0.1:28500/results")
app.backend.store_result("task", None, "STARTED")
app.backend.store_result("task", 42, "SUCCESS")
state = app.AsyncResult("task").state
print("state after storing STARTED and then SUCCESS:", state)
assert state == "STARTED"
PROGRAM
