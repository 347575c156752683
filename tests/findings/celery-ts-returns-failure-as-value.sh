#!/bin/sh
# celery-ts 1.2.3: get() resolves with the exception's description when a task fails, instead of rejecting. Needs redis-server.
# Seen: resolved {"exc_type":"ValueError","exc_message":["out of stock"],"exc_module":"builtins"}
set -eu
folder=$(mktemp -d)
cd "$folder"
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
redis-server --bind 127.0.0.1 --port "$port" --save '' >/dev/null &
server=$!
trap 'kill $server; rm -rf "$folder"' EXIT
npm install --silent --prefix . --ignore-scripts celery-ts@1.2.3
seen=$(URL="redis://127.0.0.1:$port" timeout 60 node - <<'PROGRAM'
const client = require("celery-ts").createClient({ brokerUrl: process.env.URL, resultBackend: process.env.URL });
(async () => {
  await client.backend.subscriber;
  const result = client.createTask("order").applyAsync({ args: [], kwargs: {} });
  // Stored and published as a worker does.
  const error = { exc_type: "ValueError", exc_message: ["out of stock"], exc_module: "builtins" };
  const record = JSON.stringify({ task_id: result.taskId, status: "FAILURE", result: error, traceback: "", children: [] });
  const key = `celery-task-meta-${result.taskId}`;
  await new (require("ioredis"))(process.env.URL).multi().set(key, record).publish(key, record).exec();
  console.log(await result.get().then((value) => `resolved ${JSON.stringify(value)}`, () => "rejected"));
  process.exit();
})();
PROGRAM
)
echo "$seen"
[ "$seen" = 'resolved {"exc_type":"ValueError","exc_message":["out of stock"],"exc_module":"builtins"}' ]
