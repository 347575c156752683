"""The weights of the keys of `fair_by`, as operators set and read them. `celeriac._core.limits.weights` stores them."""

from __future__ import annotations

import re
from contextlib import suppress

from celeriac._core.limits.lanes import FAIR, lane_weights
from celeriac._core.limits.weights import WEIGHT_MAX, StoredWeight, store_weight, stored_weight, stored_weights
from celeriac._core.model.advice.tolerance import warn_no_effect
from celeriac._core.model.errors import BackendError, ImproperlyConfigured, InvalidArgument, NoStateStore
from celeriac._core.model.ports import AtomicKvStore
from celeriac._core.model.ports.lanes import LaneWeights
from celeriac.operations.connections import Connections
from celeriac.operations.waiting.selection import check_key_names, select_lanes
from celeriac.operations.waiting.weight_warnings import weight_warning

_is_fair_lane = re.compile(rf"{FAIR}\S*:[0-9a-f]{{32}}").fullmatch


def set_weight(connections: Connections, key: str, weight: int) -> None:
    """Implement `QueueOperations.set_weight`."""
    if type(weight) is not int or not 1 <= weight <= WEIGHT_MAX:
        is_huge = type(weight) is int and weight.bit_length() > 64  # `repr` refuses very many digits
        shown = "such a large one" if is_huge else f"{weight!r:.100}"
        raise InvalidArgument("weight", f"expected a whole number from 1 to {WEIGHT_MAX}, not {shown}")

    lane, label = _fair_lane(connections, key)
    if weight > 1:  # the weight of a key that the tasks no longer have can still be removed
        check_key_names(connections, key)

    broker = connections.broker()
    if broker.lanes is None:
        warn_no_effect(f"weights have no effect on the {broker.facts.name} broker; use a queue for each tier")
        return

    if weight > 1 and (warning := weight_warning(connections, key)):
        warn_no_effect(warning)
    store_weight(_open(connections), lane, StoredWeight(weight, label), connections.app._celeriac.times.wall())


def read_weight(connections: Connections, key: str) -> int:
    """Implement `QueueOperations.weight`."""
    lane, _ = _fair_lane(connections, key)
    try:
        return stored_weight(_open(connections), lane)
    except NoStateStore:
        return 1


def read_weights(connections: Connections) -> dict[str, int]:
    """Implement `QueueOperations.weights`."""
    try:
        stored = stored_weights(_open(connections))
    except NoStateStore:
        return {}
    return dict(sorted((each.label, each.weight) for each in stored.values()))


def weights_of_lanes(connections: Connections) -> LaneWeights:
    """Return the weights as workers apply them, or none if the state store cannot be read."""
    with suppress(ImproperlyConfigured, BackendError):
        return lane_weights({lane: each.weight for lane, each in stored_weights(_open(connections)).items()})
    return LaneWeights()


def _fair_lane(connections: Connections, key: object) -> tuple[str, str]:
    """Return the fair lane of a key or of a lane's name, and its label. Raises InvalidArgument."""
    if not isinstance(key, str):
        raise InvalidArgument("key", f"expected a text such as 'tenant=acme', not a {type(key).__name__}")

    selection = select_lanes(connections, key)
    lane = next(filter(_is_fair_lane, selection.fair_lanes), None)
    if lane is None:
        raise InvalidArgument("key", f"only a key of fair_by has a weight, such as tenant=acme, not {key[:100]!r}")
    return lane, selection.label


def _open(connections: Connections) -> AtomicKvStore:
    return connections.app._celeriac.state_store.open("weights")
