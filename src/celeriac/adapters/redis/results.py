"""Result records in Redis, in Celery's layout: ``celery-task-meta-<id>`` is both a record's key and its channel.

`RecordLayout` also lets a broker on the same server write records within its own transaction.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from itertools import chain
from typing import Any

from msgspec import Struct

from celeriac._core.model.message import Record
from celeriac._core.model.runs.context import get_current_run
from celeriac._core.model.stores.essential import is_essential
from celeriac._core.runtime.batches import batched
from celeriac._core.runtime.updates import attempts
from celeriac._core.wire.records import SAVED_GROUP
from celeriac._core.wire.result_formats import JSON_ONLY, ResultFormats
from celeriac.adapters.base.errors import StoreUnavailable
from celeriac.adapters.base.records import TASK_KEY, key_prefix, record_of, value_of
from celeriac.adapters.redis.client.scripts import Script, script, script_with_constants
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.client.transport import Argument, Command
from celeriac.adapters.redis.client.url import RedisAddress, merge_url_options

_WHEN_FULL_BYTES_MAX = 256 * 1024
"""A larger value is a blob, which has a fallback and which a script would copy twice."""
KEYS_PER_COMMAND = 1000
"""The maximum number of keys per command, because a command blocks the server."""
_MS_MAX = 10**14
"""The longest lifetime, about three thousand years. Added to the server's clock, it must fit in 64 bits."""


class RecordLayout(Struct, frozen=True):
    """The keys and encoding of result records. Opens no connection."""

    address: RedisAddress
    prefix: str
    """The key prefix of this backend, derived from ``global_keyprefix`` as Celery does it."""
    task_prefix: bytes
    ordered_chords: bool = True
    """Whether chords that begin here keep the order of their header (`result_chord_ordered`)."""
    formats: ResultFormats = JSON_ONLY

    @classmethod
    def of(cls, url: str, options: Mapping[str, Any]) -> RecordLayout:
        """Return the layout of the result backend with this URL and options. Raises `StoreMisconfigured`."""
        address = RedisAddress.parse(url, options)
        prefix = key_prefix(address.prefix)
        ordered = merge_url_options(url, options).get("result_chord_ordered")
        formats = options.get("result_formats", JSON_ONLY)
        return cls(address, prefix, f"{prefix}{TASK_KEY}".encode(), ordered is None or bool(ordered), formats)

    def key(self, task_id: str) -> bytes:
        """Return the key and channel name of a task's record. Saved groups also use Celery's key."""
        if SAVED_GROUP in task_id and task_id.startswith(SAVED_GROUP):  # the first test is much faster
            return f"{self.prefix}{task_id}".encode("utf-8", "surrogatepass")
        return self.task_prefix + task_id.encode("utf-8", "surrogatepass")

    def group_key(self, group_id: str) -> str:
        """Return the key of a group, which is also the prefix of its chord keys."""
        return f"{self.prefix}{SAVED_GROUP}{group_id}"

    def args(self, record: Record) -> tuple[bytes, bytes, int]:
        """Return the arguments of ``store_record`` in ``records.lua``: key, value and lifetime in ms (0: no expiry)."""
        return self.key(record.id), value_of(record, self.formats), milliseconds(record.expires_s)

    def script(self, name: str) -> Script:
        """Return a script that stores records, with the constant that ``records.lua`` needs."""
        constants = "local IS_CLUSTER = true\n" if self.address.is_cluster else "local IS_CLUSTER = false\n"
        return script_with_constants(name, constants)

    def read(self, shared: SharedRedisConnection, ids: Sequence[str]) -> list[Record | None]:
        """Return the records of `ids` in order, with None for missing ones."""
        if not ids:
            return []
        replies = run_repeatable(shared, [(b"MGET", *map(self.key, some)) for some in batched(ids, KEYS_PER_COMMAND)])
        return [
            None if value is None else record_of(task_id, value, self.formats)
            for task_id, value in zip(ids, chain.from_iterable(replies), strict=True)
        ]

    def store_unless(self, shared: SharedRedisConnection, record: Record, kept_states: Collection[str]) -> None:
        """Store a record unless the present one has one of these states.

        Raises:
            StoreUnavailable: The connection failed, or the record kept changing.
        """
        key, value, expires_ms = self.args(record)
        for _ in attempts(record.id, StoreUnavailable):
            old = shared.call(b"GET", key)
            if old is not None and record_of(record.id, old, self.formats).state in kept_states:
                # The record may come from a write that the replicas have not confirmed.
                if not shared.address.replicas or shared.call_write(b"GET", key) == old:
                    return
                continue
            if shared.eval_write(self.script("replace_record"), [key], [old or b"", value, expires_ms]):
                return


@lru_cache(maxsize=64)
def milliseconds(seconds: float | None) -> int:
    """Convert a lifetime to milliseconds for the server. None (no expiry) becomes 0."""
    return 0 if seconds is None else max(1, int(min(seconds * 1000 + 0.999, _MS_MAX)))


def set_command(key: str | bytes, value: bytes, *options: Argument) -> Command:
    """Return a SET. Inside a task or `essential_writes` it succeeds even at ``maxmemory``, so that workflows go on."""
    if len(value) > _WHEN_FULL_BYTES_MAX or (get_current_run() is None and not is_essential()):
        return ("SET", key, value, *options)
    # A server at ``maxmemory`` lets a script write if its first write is a deletion. The script therefore begins by
    # deleting the key PREFIX + "nothing". Because of the NUL byte, that is not a key that is in use.
    prefix = key + b"\0" if isinstance(key, bytes) else f"{key}\0"
    return script("run_at_maxmemory").command([key], [prefix, "SET", value, *options])


def run_repeatable(shared: SharedRedisConnection, commands: Sequence[Command], *, is_write: bool = False) -> list[Any]:
    """Run idempotent commands, retrying once if the connection breaks. An error reply raises a store exception.

    With `is_write`, it waits for the replicas as `SharedRedisConnection.write` does.
    """
    run = shared.write if is_write else shared.run
    began = time.monotonic()
    try:
        replies = run(commands)
    except StoreUnavailable as exc:
        if not exc.maybe_done or time.monotonic() - began > shared.address.timeout_s / 2:
            raise
        replies = run(commands)  # retry on a new connection
    return [shared.conn.check(reply) for reply in replies]
