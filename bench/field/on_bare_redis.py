"""The floor on Redis: one process that claims, runs and acknowledges. The claims of a killed loop stay in the store."""

from __future__ import annotations

import socket
import uuid
from urllib.parse import urlsplit

import hiredis
from msgspec.json import decode, encode

from bench.field import work
from bench.field.calls import make_calls
from bench.ordinary.work import STORE

_CLAIM = ("XREADGROUP", "GROUP", "g", "c", "COUNT", work.SLOTS, "BLOCK", 0, "STREAMS", "q", ">")
link = socket.create_connection((urlsplit(STORE).hostname, urlsplit(STORE).port))
link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
reader = hiredis.Reader()


def ask(*commands):
    """Send the commands with one write, and return the last reply."""
    link.sendall(b"".join(map(hiredis.pack_command, commands)))
    for _ in commands:
        while (reply := reader.gets()) is False:
            reader.feed(link.recv(1 << 18))
    return reply


def prepare():
    ask(("XGROUP", "CREATE", "q", "g", "0", "MKSTREAM"))


def bulk(name, xs):
    ask(*[("XADD", "q", "*", "d", encode((str(uuid.uuid4()), name, x))) for x in xs])


def send(name, x):
    bulk(name, [x])


def serve():
    settlement = []
    while True:
        ((_, entries),) = ask(*settlement, _CLAIM)

        settlement = []
        for _, (_, data) in entries:
            task_id, name, x = decode(data)
            function, is_stored = work.FUNCTIONS[name]
            value = function(x)
            if is_stored:
                settlement.append(("SET", task_id, encode(value), "EX", 86400))

        keys = [key for key, _ in entries]
        settlement += [("XACK", "q", "g", *keys), ("XDEL", "q", *keys)]


CALLS = make_calls(work.FUNCTIONS, send=send, bulk=bulk)

if __name__ == "__main__":
    serve()
