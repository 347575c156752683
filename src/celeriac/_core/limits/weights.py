"""The weights of the keys of `fair_by`, in the state store.

There may be a weight for each of many thousand customers, and every busy node asks for changes every few seconds. The
weights are therefore spread over 256 shards, and a small index says which shards have changed. The keys are:

| Key | Value |
|---|---|
| ``limit:weights:SHARD`` | A `StoredWeight` by fair lane. The shard is the last two digits of the lane's digest. |
| ``limit:weights`` | The `WeightIndex`. |

A writer changes the shard and then the index, and a reader reads the index and then the shards. A reader can thus get
a shard that is newer than its index, but never an older one, whatever the order of concurrent writers is.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec
from msgspec import Struct

from celeriac._core.limits.lanes import lane_weights
from celeriac._core.model.ids import new_id
from celeriac._core.model.ports import AtomicKvStore
from celeriac._core.model.ports.lanes import LaneWeights
from celeriac._core.model.stores.state_keys import PAUSED_TASKS_KEY
from celeriac._core.runtime.updates import Write, update_key

WEIGHT_MAX = 1000
"""The other keys wait during a turn, so its length is bounded."""
_INDEX_KEY = "limit:weights"


class StoredWeight(Struct, frozen=True, array_like=True):
    """The weight of one fair lane, which is above 1."""

    weight: int
    label: str
    """The key, such as ``tenant=acme``, or the name of the lane if the key is hidden."""


class WeightIndex(Struct, frozen=True):
    """When each shard was last changed."""

    series: str = ""
    """A random name, given by the first change."""
    versions: dict[str, int] = {}
    """By shard. A version is about the time in milliseconds, so it also grows after a backup has been restored."""

    @property
    def version(self) -> int:
        """The version of the latest change."""
        return max(self.versions.values(), default=0)


def store_weight(kv: AtomicKvStore, lane: str, weight: StoredWeight, now: float) -> None:
    """Set the weight of a fair lane. After an error of the store, nodes may not know it until this is repeated."""
    shard = _shard_of(lane)

    def change_shard(data: bytes | None) -> Write:
        weights = _decode_shard(data) | {lane: weight}
        if weight.weight == 1:
            del weights[lane]
        return (msgspec.json.encode(weights) if weights else None), None

    def change_index(data: bytes | None) -> Write:
        index = _decode_index(data)
        version = max(index.version + 1, int(now * 1000))
        return msgspec.json.encode(WeightIndex(index.series or new_id(), index.versions | {shard: version})), None

    update_key(kv, _shard_key(shard), change_shard)
    update_key(kv, _INDEX_KEY, change_index)


def stored_weights(kv: AtomicKvStore) -> dict[str, StoredWeight]:
    """Return all weights above 1, by fair lane."""
    index = _decode_index(kv.get_many([_INDEX_KEY])[0])
    shards = _read_shards(kv, index.versions)
    return {lane: weight for shard in shards.values() for lane, weight in shard.items()}


def stored_weight(kv: AtomicKvStore, lane: str) -> int:
    """Return the weight of one fair lane."""
    (shard,) = _read_shards(kv, [_shard_of(lane)]).values()
    return shard[lane].weight if lane in shard else 1


class WeightReader:
    """A node's copy of the weights. Not thread-safe."""

    def __init__(self) -> None:
        self.weights = LaneWeights()
        """Replaced by another object at each change."""
        self._encoded_index: bytes | None = None
        self._index = WeightIndex()
        self._shards: dict[str, LaneWeights] = {}

    def read_with_pauses(self, kv: AtomicKvStore) -> frozenset[str]:
        """Update `weights`, and return the paused tasks. That takes one request, unless a weight has changed."""
        paused, encoded_index = kv.get_many([PAUSED_TASKS_KEY, _INDEX_KEY])
        if encoded_index != self._encoded_index:
            self._follow(kv, _decode_index(encoded_index))
            self._encoded_index = encoded_index

        return frozenset() if paused is None else msgspec.json.decode(paused, type=frozenset[str])

    def _follow(self, kv: AtomicKvStore, index: WeightIndex) -> None:
        """Read the shards that have changed."""
        known = self._index.versions if index.series == self._index.series else {}
        changed = [shard for shard, version in index.versions.items() if known.get(shard) != version]
        for shard, stored in _read_shards(kv, changed).items():
            self._shards[shard] = lane_weights({lane: each.weight for lane, each in stored.items()})
        self._index = index

        by_lane: dict[str, int] = {}
        by_ending: dict[str, int] = {}
        for shard in index.versions:
            by_lane.update(self._shards[shard].by_lane)
            by_ending.update(self._shards[shard].by_ending)
        self.weights = LaneWeights(by_lane, by_ending, index.series, index.version)


def _read_shards(kv: AtomicKvStore, shards: Iterable[str]) -> Mapping[str, Mapping[str, StoredWeight]]:
    keys = {shard: _shard_key(shard) for shard in shards}
    values = kv.get_many(list(keys.values())) if keys else ()
    return dict(zip(keys, map(_decode_shard, values), strict=True))


def _decode_index(data: bytes | None) -> WeightIndex:
    return WeightIndex() if data is None else msgspec.json.decode(data, type=WeightIndex)


def _decode_shard(data: bytes | None) -> dict[str, StoredWeight]:
    return {} if data is None else msgspec.json.decode(data, type=dict[str, StoredWeight])


def _shard_of(lane: str) -> str:
    return lane[-2:]


def _shard_key(shard: str) -> str:
    return f"{_INDEX_KEY}:{shard}"
