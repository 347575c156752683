#!/bin/sh
# PyMySQL 1.2.4: without TLS options, every attempt to connect loads the system's CA certificates, although it verifies
# none. It does so before it opens the socket, so a program that waits for a server that is down pays for each attempt:
# tens of milliseconds of CPU with OpenSSL 3.0. Passing one context to all attempts also makes TLS mandatory.
# Seen: 3 refused attempts, 3 loads; verification: CERT_NONE; TLS required: False by default, True with a context
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q pymysql==1.2.4
"$folder/venv/bin/python" - <<'PY'
import socket, ssl
from unittest.mock import patch
import pymysql

unused = socket.socket()
unused.bind(("127.0.0.1", 0))  # it does not listen
refused = 0
original = ssl.SSLContext.load_default_certs
with patch.object(ssl.SSLContext, "load_default_certs", autospec=True, side_effect=original) as load:
    for _ in range(3):
        try:
            pymysql.connect(host="127.0.0.1", port=unused.getsockname()[1])
        except pymysql.OperationalError:
            refused += 1
default = pymysql.connect(defer_connect=True)
given = pymysql.connect(defer_connect=True, ssl=default.ctx)
seen = (
    f"{refused} refused attempts, {load.call_count} loads; verification: {default.ctx.verify_mode.name}; "
    f"TLS required: {default._ssl_required} by default, {given._ssl_required} with a context"
)
print(seen)
assert seen == "3 refused attempts, 3 loads; verification: CERT_NONE; TLS required: False by default, True with a context"
PY
