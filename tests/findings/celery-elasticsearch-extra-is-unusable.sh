#!/bin/sh
# Celery 5.7.0: the Elasticsearch backend cannot create its client with elasticsearch 9.5.1, which its own extra allows and
# pip selects. No server is needed to see this.
# Seen: TypeError: Elasticsearch.__init__() got an unexpected keyword argument 'timeout'
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/python" -m pip install -q 'celery[elasticsearch]==5.7.0' elasticsearch==9.5.1
"$folder/bin/python" - <<'PROGRAM'
from celery import Celery

try:
    Celery(backend="elasticsearch://127.0.0.1:9200/results").backend.server
except TypeError as exc:
    print("TypeError:", exc)
    assert "'timeout'" in str(exc)
else:
    raise SystemExit("the client was created")
PROGRAM
