#!/bin/sh
# couchbase 4.7.0 on its makers' mock, gocaves 0.0.1-75: one of the first writes of a new connection sometimes times out,
# and succeeds when it is repeated. On a busy machine, 7 of 480 connections did that. A real server was not tried.
# Needs Go, and unshare, because the mock listens on all interfaces.
# Seen: UnAmbiguousTimeoutException
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
mock=$(dirname "$0")/../support/servers/gocaves
go -C "$mock" build -o "$folder/gocaves" .
GOCAVES_DATA=$(go -C "$mock" list -m -f '{{.Dir}}' github.com/couchbaselabs/gocaves)/mock/data
export GOCAVES_DATA
python3 -m venv "$folder"
"$folder/bin/python" -m pip install -q couchbase==4.7.0
cd "$folder"
unshare --map-root-user --net --pid --fork --kill-child \
    sh -ec 'ip link set lo up; ./gocaves 127.0.0.1:11210 2>/dev/null & sleep 3; bin/python -' <<'PROGRAM'
import gc
from contextlib import closing

from couchbase.auth import PasswordAuthenticator
from couchbase.cluster import Cluster
from couchbase.exceptions import UnAmbiguousTimeoutException
from couchbase.options import ClusterOptions


def has_timeout():
    login = PasswordAuthenticator("Administrator", "password")
    options = ClusterOptions(login, enable_tracing=False, enable_metrics=False)
    with closing(Cluster("couchbase://127.0.0.1", options)) as cluster:
        documents = cluster.bucket("default").default_collection()
        for key in ("k0", "k1", "k2"):
            try:
                documents.upsert(key, 1)
            except UnAmbiguousTimeoutException:
                documents.upsert(key, 1)
                return True
    return False


for number in range(3000):
    if has_timeout():
        print("UnAmbiguousTimeoutException on connection", number)
        break
    gc.collect()
else:
    raise SystemExit("no write timed out")
PROGRAM
