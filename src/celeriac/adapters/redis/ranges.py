"""Reading ranges of stored messages, in requests that stop at `REQUEST_BYTES_MAX` (``ranges.lua``)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from celeriac.adapters.base.backlog import REQUEST_BYTES_MAX
from celeriac.adapters.redis.client.scripts import script
from celeriac.adapters.redis.client.shared import SharedRedisConnection

_CHUNK = 500


def is_cut_short(values: Iterable[bytes]) -> bool:
    """Return whether the request that read these values stopped for their size, so that more may follow."""
    return sum(map(len, values)) >= REQUEST_BYTES_MAX


def read_list(shared: SharedRedisConnection, key: str, position: int, count: int) -> list[bytes]:
    """Return up to `count` messages in one request, in delivery order, after the first `position` of a list."""
    raws: list[bytes] = shared.eval(script("read_list"), [key], [position, count, REQUEST_BYTES_MAX])
    return raws


def iter_list(shared: SharedRedisConnection, key: str, chunk: int) -> Iterator[bytes]:
    """Yield the messages of a list in delivery order, reading up to `chunk` at a time. Not a snapshot."""
    position = 0
    while True:
        raws = read_list(shared, key, position, chunk)
        yield from raws
        if len(raws) < chunk and not is_cut_short(raws):
            return
        position += len(raws)


def read_fields(shared: SharedRedisConnection, key: str, fields: Sequence[bytes]) -> list[bytes | None]:
    """Return the values of the first of these fields of a hash, in one request, with None for missing ones."""
    return shared.eval(script("read_fields"), [key], [REQUEST_BYTES_MAX, *fields]) if fields else []


def iter_fields(shared: SharedRedisConnection, key: str, fields: Sequence[bytes]) -> Iterator[bytes | None]:
    """Yield the value of each of these fields of a hash, or None for a missing one."""
    done = 0
    while done < len(fields):
        values = read_fields(shared, key, fields[done : done + _CHUNK])
        yield from values
        done += len(values)
