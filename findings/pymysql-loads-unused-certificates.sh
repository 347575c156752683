#!/bin/sh
# PyMySQL 1.2.4: without TLS options, every new connection loads the system's CA certificates, although it verifies
# none. That takes about 35 ms of CPU with OpenSSL 3.0, against 0.3 ms with ssl_disabled=True.
# Seen: 3 connections, 3 loads, verification: CERT_NONE
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/python" -m pip install -q --no-compile pymysql==1.2.4
"$folder/bin/python" - <<'PROGRAM'
import ssl
from unittest.mock import patch

import pymysql

original = ssl.SSLContext.load_default_certs
with patch.object(ssl.SSLContext, "load_default_certs", autospec=True, side_effect=original) as load:
    connections = [pymysql.connect(defer_connect=True) for _ in range(3)]
[mode] = {connection.ctx.verify_mode for connection in connections}
print(f"{len(connections)} connections, {load.call_count} loads, verification: {mode.name}")
assert (load.call_count, mode) == (3, ssl.CERT_NONE)
PROGRAM
