#!/bin/sh
# psycopg 3.3.11 (binary): after a TCP reset in the middle of a reply, execute() now and then raises "connection socket closed"
# while the connection says that it is neither closed nor broken. A pool therefore keeps it, and every later statement raises.
# Most resets close the connection, so the script repeats until one does not. It needs two processors.
# Seen: connection socket closed; closed=False broken=False; then: sending query failed: another command is already in progress
set -eu
folder=$(mktemp -d)
chmod 777 "$folder"
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q 'psycopg[binary]==3.3.11'
micromamba create -qy -p "$folder/pg" -c conda-forge postgresql=18.6 >/dev/null
as=
[ "$(id -u)" != 0 ] || as='setpriv --reuid=65534 --regid=65534 --clear-groups'
cd "$folder"
$as pg/bin/initdb -D data -U test -A trust --no-sync >/dev/null
$as pg/bin/pg_ctl -D data -o "-h 127.0.0.1 -p 28510 -k ''" -l data/log -w start >/dev/null
trap '$as pg/bin/pg_ctl -D data -m immediate stop >/dev/null; rm -rf "$folder"' EXIT
venv/bin/python - <<'PY'
import select, socket, struct, threading
import psycopg

listener = socket.create_server(("127.0.0.1", 0))

def relay():
    while True:
        with listener.accept()[0] as client, socket.create_connection(("127.0.0.1", 28510)) as server:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            while True:
                source = select.select([client, server], [], [])[0][0]
                data = source.recv(65536)
                if source is server and b"SELECT 1" in data:
                    client.sendall(data[:10])
                    break
                if not data:
                    break
                (server if source is client else client).sendall(data)

def error_of(connection):
    try:
        connection.execute("SELECT 1")
    except psycopg.OperationalError as error:
        return str(error).strip()

threading.Thread(target=relay, daemon=True).start()
for _ in range(5000):
    connection = psycopg.connect(host="127.0.0.1", port=listener.getsockname()[1], user="test", dbname="postgres", autocommit=True)
    first = error_of(connection)
    if not connection.closed:
        break
seen = f"{first}; closed={connection.closed} broken={connection.broken}; then: {error_of(connection)}"
print(seen)
assert seen == "connection socket closed; closed=False broken=False; then: sending query failed: another command is already in progress"
PY
