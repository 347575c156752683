#!/bin/sh
# couchbase 4.7.0: an attempt to connect that times out leaves threads running, and the caller has no object to close.
# Seen: threads left by three attempts: [2, 2, 2] and without tracing and metrics: 0
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/python" -m pip install -q couchbase==4.7.0
"$folder/bin/python" - <<'PROGRAM'
import gc
import socket
import threading
import time
from datetime import timedelta

from couchbase.auth import PasswordAuthenticator
from couchbase.cluster import Cluster
from couchbase.exceptions import CouchbaseException
from couchbase.options import ClusterOptions

unused = socket.socket()  # bound, and not listening: connections are refused
unused.bind(("127.0.0.1", 0))
url = f"couchbase://127.0.0.1:{unused.getsockname()[1]}"


def threads_left_by_an_attempt(**options):
    before = set(threading.enumerate())
    login = PasswordAuthenticator("user", "password")
    try:
        Cluster(url, ClusterOptions(login, bootstrap_timeout=timedelta(seconds=1), **options))
    except CouchbaseException:
        pass
    gc.collect()
    time.sleep(2)
    return len(set(threading.enumerate()) - before)


usual = [threads_left_by_an_attempt() for _ in range(3)]
plain = threads_left_by_an_attempt(enable_tracing=False, enable_metrics=False)
print("threads left by three attempts:", usual, "and without tracing and metrics:", plain)
assert (usual, plain) == ([2, 2, 2], 0)
PROGRAM
