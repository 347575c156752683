"""A test of whether a Redis server takes writes, and an estimate of what fills its memory."""

from __future__ import annotations

import time
from collections import Counter

from celeriac._core.model.ports.adapter import NEARLY_FULL_SHARE, Shortage
from celeriac.adapters.redis.client.errors import ServerError
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.diagnostics import parse_info
from celeriac.adapters.redis.keys import RedisKeys

_SAMPLED_KEYS = 200
_QUEUES_MAX = 50
_SAMPLE_KEEP_S = 60.0
_RESULTS = "results (see result_expires and ignore_result)"
_FAILURES = "failures and dead letters (see task_failure_bytes_max)"


class RedisProbe:
    """Implements `StoreAdapter.probe`, with two commands unless the server is nearly full."""

    def __init__(self, keys: RedisKeys) -> None:
        self._keys = keys
        self._contents = ""
        self._sample_at = 0.0

    def run(self, shared: SharedRedisConnection) -> Shortage | None:
        """Return the lack of memory, if any. Raises a store error if writes are refused for another reason."""
        # The key never exists, so nothing is written.
        written, info = shared.run([("SET", f"{self._keys.own_prefix}nothing", "", "XX"), ("INFO",)])
        if isinstance(written, ServerError) and written.code not in {"OOM", "NOPERM"}:
            raise shared.conn.translate_error(written)
        is_full = isinstance(written, ServerError) and written.code == "OOM"

        facts = {} if isinstance(info, ServerError) else parse_info(info)
        limit_bytes = int(facts.get("maxmemory", 0))
        if not limit_bytes:
            return Shortage("has reached maxmemory", is_full=True) if is_full else None

        evicted = int(facts.get("evicted_keys", 0))
        if evicted and facts.get("maxmemory_policy") != "noeviction":  # evicting a queue may leave much room
            return Shortage(f"loses data: it has evicted {evicted:,} keys; set maxmemory-policy noeviction", is_full)

        used_bytes = int(facts.get("used_memory", 0)) - int(facts.get("mem_not_counted_for_evict", 0))
        if used_bytes < NEARLY_FULL_SHARE * limit_bytes and not is_full:
            return None

        if time.monotonic() >= self._sample_at:
            sizes = self._estimate_bytes(shared)
            sizes["other data and the server itself"] = used_bytes - sizes.total()
            self._contents = sizes.most_common(1)[0][0]
            self._sample_at = time.monotonic() + _SAMPLE_KEEP_S

        amount = f"{used_bytes / limit_bytes:.0%} of its maxmemory of {limit_bytes / 2**20:,.0f} MB"
        return Shortage(f"uses {amount}, mostly for {self._contents}", is_full)

    def _estimate_bytes(self, shared: SharedRedisConnection) -> Counter[str]:
        """Return the memory by use. Results are sampled; the others are a few large keys, which a sample would miss."""
        keys = self._keys
        replies = shared.run(
            [("SRANDMEMBER", keys.queues, _QUEUES_MAX), ("SCAN", 0, "COUNT", _SAMPLED_KEYS), ("DBSIZE",)]
        )
        if any(isinstance(reply, ServerError) for reply in replies):
            return Counter()
        queues, (_, sample), key_count = replies

        uses: dict[str | bytes, str] = {key: _RESULTS for key in sample if b"celery-task" in key}
        uses[f"{keys.own_prefix}dead-letters"] = _FAILURES
        uses[f"{keys.own_prefix}index:metadata"] = _FAILURES
        uses[f"{keys.own_prefix}history:values"] = "the task history"
        for queue in (name.decode("utf-8", "replace") for name in queues):
            uses |= dict.fromkeys((*keys.lists_of(queue), keys.due(queue), *keys.lanes(queue)), "tasks in queues")

        sizes = Counter[str]()
        for use, size in zip(uses.values(), shared.run([("MEMORY", "USAGE", key) for key in uses]), strict=True):
            sizes[use] += size if isinstance(size, int) else 0
        sizes[_RESULTS] = sizes[_RESULTS] * key_count // max(1, len(sample))
        return sizes
