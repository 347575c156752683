"""A stand-in for one Cassandra node: ``python cql.py PORT``.

It speaks version 4 of the native protocol, and knows only the driver's first queries and the adapter's statements.
"""

import asyncio
import math
import re
import struct
import sys
import time
from contextlib import suppress

ERROR, READY, OPTIONS, SUPPORTED, QUERY, RESULT = 0, 2, 5, 6, 7, 8
BLOB, BOOLEAN, UUID, TEXT, INET = 3, 4, 12, 13, 16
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
TABLES = {}


def string(text):
    return struct.pack(">H", len(text)) + text.encode()


def error(code, message):
    return ERROR, struct.pack(">i", code) + string(message)


def rows(columns, count=1):
    """Return a result of one row or none. `columns` maps each name to its type and value."""
    head = struct.pack(">iii", 2, 1, len(columns)) + string("keyspace") + string("table")
    head += b"".join(string(name) + struct.pack(">H", kind) for name, (kind, _) in columns.items())
    row = b"".join(struct.pack(">i", len(value)) + value for _, value in columns.values())
    return RESULT, head + struct.pack(">i", count) + row * count


def execute(query):
    if " FROM system." in query:
        return rows(NODE, int("system.local" in query))
    name = re.search(r"\w+\.\w+", query)[0]
    if query.startswith("CREATE TABLE IF NOT EXISTS"):
        TABLES.setdefault(name, {})
        return VOID
    if name not in TABLES:
        return error(INVALID, f"table {name} does not exist")
    table, key = TABLES[name], re.search(r"WHERE id = '([^']*)'", query)[1]
    if key in table and table[key][2] <= time.time():
        del table[key]
    value, version, _ = table.get(key, (b"", "", 0))
    if query.startswith("SELECT value, version FROM"):
        return rows({"value": (BLOB, value), "version": (TEXT, version.encode())}, int(key in table))
    if query.startswith("DELETE FROM"):
        return rows({"[applied]": (BOOLEAN, bytes([table.pop(key, None) is not None]))})
    update = r"UPDATE \S+ USING TTL (\d+) SET value = 0x(\w*), version = '(\w+)' WHERE .* IF version = (?:NULL|'(\w+)')"
    if (found := re.fullmatch(update, query)) is None:
        return error(SYNTAX_ERROR, "unknown statement")
    is_applied = (found[4] or "") == version
    if is_applied:
        table[key] = bytes.fromhex(found[2]), found[3], time.time() + (int(found[1]) or math.inf)
    return rows({"[applied]": (BOOLEAN, bytes([is_applied]))})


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
