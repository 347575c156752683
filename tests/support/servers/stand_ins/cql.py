"""A stand-in for one Cassandra node: ``python cql.py PORT``.

It speaks version 4 of the native protocol, and knows only the driver's first queries and the statements of the adapter
and of Celery. All keyspaces are one.
"""

import asyncio
import math
import operator
import re
import struct
import sys
import time
from contextlib import suppress

ERROR, READY, OPTIONS, SUPPORTED, QUERY, RESULT = 0, 2, 5, 6, 7, 8
BLOB, BOOLEAN, INT, TIMESTAMP, UUID, TEXT, INET = 3, 4, 9, 11, 12, 13, 16
PROTOCOL_ERROR, SYNTAX_ERROR, INVALID = 0xA, 0x2000, 0x2200
VOID = RESULT, struct.pack(">i", 1)
NODE = {
    "cluster_name": (TEXT, b"test"),
    "data_center": (TEXT, b"dc1"),
    "rack": (TEXT, b"rack1"),
    "partitioner": (TEXT, b"org.apache.cassandra.dht.Murmur3Partitioner"),
    "release_version": (TEXT, b"4.1.0"),
    "host_id": (UUID, b"h" * 16),
    "schema_version": (UUID, b"s" * 16),
    "rpc_address": (INET, bytes([127, 0, 0, 1])),
}
COMPARE = {"<": operator.lt, "=": operator.eq}
TABLES = {}


def string(text):
    return struct.pack(">H", len(text)) + text.encode()


def error(code, message):
    return ERROR, struct.pack(">i", code) + string(message)


def rows(columns, count=1):
    """Return a result of one row or none. `columns` maps each name to its type and value."""
    head = struct.pack(">iii", 2, 1, len(columns)) + string("keyspace") + string("table")
    head += b"".join(string(name) + struct.pack(">H", kind) for name, (kind, _) in columns.items())
    row = b"".join(
        struct.pack(">i", -1 if value is None else len(value)) + (value or b"") for _, value in columns.values()
    )
    return RESULT, head + struct.pack(">i", count) + row * count


def literals(text):
    """Return the strings, blobs and numbers in a list of values."""
    found = re.findall(r"'((?:[^']|'')*)'|(0x\w*)|(\d+)", text)
    return [bytes.fromhex(blob[2:]) if blob else int(n) if n else s.replace("''", "'") for s, blob, n in found]


def end_of(ttl):
    """Return when a value expires. Cassandra counts whole seconds."""
    return int(time.time()) + int(ttl) if int(ttl or 0) else math.inf


def on_tasks(table, query):
    """Run a statement on Celery's table, which maps a task id and a time to a row."""
    if found := re.fullmatch(r"INSERT INTO \S+ \((.*?)\) VALUES \((.*)\)(?: USING TTL (\d+))?", query):
        row = dict(zip(found[1].replace(" ", "").split(","), literals(found[2]), strict=True))
        table.setdefault(row["task_id"], {})[row["date_done"]] = row | {"end": end_of(found[3])}
        return VOID
    where = r" FROM \S+ WHERE task_id ?= ?('(?:[^']|'')*')"
    if found := re.fullmatch(rf"DELETE{where}(?: AND date_done ([<=]) (\d+))?", query):
        states = table.get(literals(found[1])[0], {})
        for at in [at for at in states if not found[2] or COMPARE[found[2]](at, int(found[3]))]:
            del states[at]
        return VOID
    if found := re.fullmatch(rf"SELECT status, result, date_done, traceback, children{where} LIMIT 1", query):
        states = table.get(literals(found[1])[0], {})
        live = [states[at] for at in sorted(states) if states[at]["end"] > time.time()]
        row = live[-1] if live else {}
        columns = {
            "status": (TEXT, row.get("status", "").encode()),
            "result": (BLOB, row.get("result")),
            "date_done": (TIMESTAMP, struct.pack(">q", row.get("date_done", 0))),
            "traceback": (BLOB, row.get("traceback")),
            "children": (BLOB, row.get("children")),
        }
        return rows(columns, len(live[-1:]))
    return error(SYNTAX_ERROR, "unknown statement")


def on_keys(table, query):
    """Run a statement on the table of keys and values."""
    key = re.search(r"WHERE id = '([^']*)'", query)[1]
    if key in table and table[key][2] <= time.time():
        del table[key]
    value, version, end = table.get(key, (b"", "", math.inf))
    if query.startswith("SELECT value, version"):
        columns = {"value": (BLOB, value), "version": (TEXT, version.encode())}
        if "TTL(version) AS ttl" in query:
            columns["ttl"] = INT, None if end == math.inf else struct.pack(">i", end - int(time.time()))
        return rows(columns, int(key in table))
    if query.startswith("DELETE FROM"):
        return rows({"[applied]": (BOOLEAN, bytes([table.pop(key, None) is not None]))})
    update = r"UPDATE \S+ USING TTL (\d+) SET value = 0x(\w*), version = '(\S+)' WHERE .* IF version = (?:NULL|'(\S+)')"
    if (found := re.fullmatch(update, query)) is None:
        return error(SYNTAX_ERROR, "unknown statement")
    is_applied = (found[4] or "") == version
    if is_applied:
        table[key] = bytes.fromhex(found[2]), found[3], end_of(found[1])
    return rows({"[applied]": (BOOLEAN, bytes([is_applied]))})


def execute(query):
    query = " ".join(query.split()).rstrip("; ")
    if re.match(r"(?i)SELECT .*? FROM system", query):
        return rows(NODE, int("system.local" in query))
    if query.startswith("USE "):
        return RESULT, struct.pack(">i", 3) + string(query[4:].strip('"'))
    name = re.search(r"(?:FROM|INTO|UPDATE|TABLE(?: IF NOT EXISTS)?) (?:\w+\.)?(\w+)", query)[1]
    if query.startswith("CREATE TABLE"):
        TABLES.setdefault(name, {})
        return VOID
    if name not in TABLES:
        return error(INVALID, f"table {name} does not exist")
    return (on_keys if name.endswith("_celeriac") else on_tasks)(TABLES[name], query)


def answer(version, operation, body):
    if version != 4:
        return error(PROTOCOL_ERROR, "Invalid or unsupported protocol version")
    if operation == OPTIONS:
        return SUPPORTED, b"\0\2%b\0\1%b%b\0\0" % (string("CQL_VERSION"), string("3.4.6"), string("COMPRESSION"))
    if operation == QUERY:
        return execute(body[4 : 4 + int.from_bytes(body[:4], "big")].decode())
    return READY, b""


async def converse(reader, writer):
    with suppress(asyncio.IncompleteReadError, ConnectionError):
        while True:
            version, _, stream, operation, size = struct.unpack(">BBhBi", await reader.readexactly(9))
            kind, body = answer(version, operation, await reader.readexactly(size))
            writer.write(struct.pack(">BBhBi", 0x84, 0, stream, kind, len(body)) + body)
    writer.close()


async def serve(port):
    await (await asyncio.start_server(converse, "127.0.0.1", port)).serve_forever()


if __name__ == "__main__":
    asyncio.run(serve(int(sys.argv[1])))
