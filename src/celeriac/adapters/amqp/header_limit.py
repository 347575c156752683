"""Trimming of headers, so that a copy's content header fits one frame.

A copy carries more than its original: attempts, crashes, a dead-letter reason. If it could not be published, its task
would never be counted or dead-lettered, so the largest headers are dropped instead.
"""

from __future__ import annotations

import logging

from msgspec.structs import replace

from celeriac.adapters.amqp.client.publisher import Outgoing
from celeriac.adapters.amqp.codec.errors import ProtocolError
from celeriac.adapters.amqp.codec.fields import encode_table
from celeriac.adapters.amqp.codec.frames import OVERHEAD
from celeriac.adapters.amqp.codec.properties import decode_properties, encode_properties

log = logging.getLogger("celeriac.amqp")

CONTENT_HEAD = b"\x00\x3c" + bytes(10)
"""The bytes before the properties in a content header: class id (basic), weight and body size."""
_NEEDED = frozenset({
    "lang", "task", "id", "root_id", "parent_id", "group", "group_index", "eta", "expires", "retries", "timelimit",
    "ignore_result", "compression",
})  # fmt: skip
_NEEDED_BYTES_MAX = 1024


def fit_headers(copy: Outgoing, frame_max: int) -> Outgoing:
    """Return `copy` if its properties fit a frame of `frame_max` bytes. Otherwise warn and drop its largest headers."""
    excess_bytes = OVERHEAD + len(CONTENT_HEAD) + len(copy.properties) - frame_max
    if excess_bytes <= 0:
        return copy

    _, sent = decode_properties(CONTENT_HEAD + copy.properties)
    try:
        table = dict(sent.table())
    except ProtocolError:
        table = {}
    task_id = sent.correlation_id or table.get("id")

    bare_bytes = len(encode_table({}))
    sizes = sorted((len(encode_table({name: value})) - bare_bytes, name) for name, value in table.items())
    # Headers are dropped from the end of the list, so the needed ones move to its front.
    sizes.sort(key=lambda each: not _is_needed(*each))

    # Re-encoding may change a value's size from what its sender wrote.
    excess_bytes += len(encode_properties(replace(sent, headers=encode_table(table)))) - len(copy.properties)
    gone: list[str] = []
    while excess_bytes > 0 and sizes:
        size_bytes, name = sizes.pop()
        excess_bytes -= size_bytes
        gone.append(name)
        del table[name]

    text = "message %.100s is republished without its headers %.200s: headers must fit into %d bytes; send large values as arguments"
    log.warning(text, task_id, gone, frame_max, extra={"action": "amqp_headers_dropped"})
    return replace(copy, properties=encode_properties(replace(sent, headers=encode_table(table))))


def _is_needed(size_bytes: int, name: str) -> bool:
    return size_bytes <= _NEEDED_BYTES_MAX and (name in _NEEDED or name.startswith("x-celeriac"))
