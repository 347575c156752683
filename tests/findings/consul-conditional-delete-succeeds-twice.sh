#!/bin/sh
# Consul 1.7.3: a check-and-set delete reports success for a key that is already gone. Two consumers that claim a message by
# deleting it with the same index are both told that they won.
# Seen: first delete: true, second delete: true
set -eu
folder=$(mktemp -d)
micromamba create -qy -p "$folder/consul" -c conda-forge consul=1.7.3 >/dev/null
"$folder/consul/bin/consul" agent -dev -bind 127.0.0.1 -http-port 28500 -serf-lan-port 28501 -server-port 28502 \
    -dns-port=-1 -grpc-port=-1 -serf-wan-port=-1 -hcl disable_update_check=true >/dev/null &
server=$!
trap 'kill $server; rm -rf "$folder"' EXIT
curl -fs --retry 60 --retry-delay 1 --retry-all-errors http://127.0.0.1:28500/v1/health/service/consul?passing >/dev/null
sleep 5  # until the node is registered
key=http://127.0.0.1:28500/v1/kv/message
curl -fs -X PUT -d task "$key" >/dev/null
index=$(curl -fs "$key" | sed -n 's/.*"ModifyIndex": *\([0-9]*\).*/\1/p')
first=$(curl -fs -X DELETE "$key?cas=$index")
second=$(curl -fs -X DELETE "$key?cas=$index")
echo "first delete: $first, second delete: $second"
[ "$first $second" = "true true" ]
