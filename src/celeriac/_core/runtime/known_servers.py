"""The servers of a cluster that the processes of one worker have learned of, in memory that they all share.

A child connects only when a task first sends a task or reads a result. The servers in the URL may be gone by then, while
the node has long known the others. Outside a worker nothing is shared.

There is no lock, since any process may be killed. A checksum reveals a write that is incomplete, and the next one repairs it.
"""

from __future__ import annotations

import mmap
import os
import struct
import zlib
from collections.abc import Mapping

import msgspec

from celeriac._core.system.files import anonymous_file

ServerIds = Mapping[tuple[str, int], str]
"""The ids of servers, by host and port."""
_Clusters = dict[str, dict[tuple[str, int], str]]

_MEMORY_BYTES = 1 << 18
"""Room for a few thousand servers. Only the pages in use are allocated."""
_HEADER = struct.Struct("=II")
"""The length and the checksum of the content."""

_memory: mmap.mmap | None = None


def create_known_servers() -> int:
    """Create the memory, which forked processes inherit. Return a descriptor for those that are not forked."""
    fd = anonymous_file("celeriac-known-servers")
    os.ftruncate(fd, _MEMORY_BYTES)
    map_known_servers(fd)
    return fd


def map_known_servers(fd: int) -> None:
    """Use the memory that `create_known_servers` has made. The descriptor may be closed afterwards."""
    global _memory
    _memory = mmap.mmap(fd, _MEMORY_BYTES)


def share_servers(cluster: str, ids: ServerIds) -> None:
    """Tell the worker's other processes the servers of a cluster."""
    if _memory is None:
        return
    content = msgspec.msgpack.encode({**_read(_memory), cluster: dict(ids)})
    data = _HEADER.pack(len(content), zlib.crc32(content)) + content
    if len(data) <= _MEMORY_BYTES:
        _memory[: len(data)] = data


def shared_servers(cluster: str) -> ServerIds:
    """Return what `share_servers` was last told about a cluster, or nothing."""
    return {} if _memory is None else _read(_memory).get(cluster, {})


def _read(memory: mmap.mmap) -> _Clusters:
    length, checksum = _HEADER.unpack(memory[: _HEADER.size])
    content = memory[_HEADER.size : _HEADER.size + length]
    if not content or zlib.crc32(content) != checksum:
        return {}
    return msgspec.msgpack.decode(content, type=_Clusters)
