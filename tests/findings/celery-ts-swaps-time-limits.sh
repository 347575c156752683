#!/bin/sh
# celery-ts 1.2.3 writes the header timelimit as [soft, hard]; Celery 5.7.0 uses [hard, soft], so the two limits are swapped.
# Seen, for a soft limit of 10 s and a hard limit of 60 s: celery-ts [10,60], Celery [60,10]
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
npm install --silent --prefix . --ignore-scripts celery-ts@1.2.3
python3 -m venv venv
venv/bin/python -m pip install -q celery==5.7.0
theirs=$(node - <<'PROGRAM'
const { Task } = require("celery-ts");
const broker = { publish: async (message) => console.log(JSON.stringify(message.headers.timelimit)) };
const options = { appId: "a", name: "t", brokers: [broker], failoverStrategy: (all) => all[0] };
const backend = { get: async () => ({}) };
new Task({ ...options, backend, softTimeLimit: 10, hardTimeLimit: 60 }).applyAsync({ args: [], kwargs: {} });
PROGRAM
)
celerys=$(venv/bin/python - <<'PROGRAM'
from celery import Celery

message = Celery().amqp.as_task_v2("id", "t", soft_time_limit=10, time_limit=60)
print("[{},{}]".format(*message.headers["timelimit"]))
PROGRAM
)
echo "celery-ts $theirs, Celery $celerys"
[ "$theirs $celerys" = "[10,60] [60,10]" ]
