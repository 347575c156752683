#!/bin/sh
# azure-storage-blob 12.31.1 with azure-core 1.41.0 and urllib3 2.8.1: after a download of a missing blob, which is how a
# pending result is polled, close() leaves the client's connection open until the garbage collector runs.
# Seen: open after close: 1, after collection: 0
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/python" -m pip install -q --no-compile azure-storage-blob==12.31.1 azure-core==1.41.0 urllib3==2.8.1
"$folder/bin/python" - <<'PROGRAM'
import gc
import socket
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from azure.core.exceptions import ResourceNotFoundError
from azure.storage.blob import ContainerClient


class Missing(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.send_response_only(404)
        self.send_header("x-ms-error-code", "BlobNotFound")
        self.send_header("Content-Length", "0")
        self.end_headers()


def connections():
    sockets = [each for each in gc.get_objects() if type(each) is socket.socket and each.fileno() >= 0]
    return sum(each.getsockname() != server.server_address for each in sockets)


server = ThreadingHTTPServer(("127.0.0.1", 0), Missing)
threading.Thread(target=server.serve_forever, daemon=True).start()
gc.disable()
client = ContainerClient(f"http://127.0.0.1:{server.server_port}/account", "results")
with suppress(ResourceNotFoundError):
    client.download_blob("pending")
client.close()
before = connections()
gc.collect()
after = connections()
print(f"open after close: {before}, after collection: {after}")
assert (before, after) == (1, 0)
PROGRAM
