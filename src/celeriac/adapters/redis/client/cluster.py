"""Redis Cluster support: locating the one node that holds an app's keys, which all share a hash tag."""

from __future__ import annotations

import binascii
from typing import Any

from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.redis.client.errors import ServerError
from celeriac.adapters.redis.client.url import CLUSTER_PREFIX, hash_tag

SLOTS = 16384


def key_slot(key: str) -> int:
    """Return the cluster hash slot of a key."""
    return binascii.crc_hqx((hash_tag(key) or key).encode(), 0) % SLOTS


def prefix_slot(prefix: str, where: str) -> int:
    """Return the hash slot of all keys with this prefix.

    Raises:
        StoreMisconfigured: The prefix has no hash tag, so its keys would spread over several slots.
    """
    if not hash_tag(prefix):
        raise StoreMisconfigured(
            f"{where} is a cluster node, so all keys of the app must be in one slot. Add ?cluster=true to the "
            f"URL (keys then begin with {CLUSTER_PREFIX}), or set global_keyprefix to a prefix with a hash tag"
        )
    return key_slot(prefix)


def find_slot_owner(slot: int, nodes: Any) -> tuple[str, int] | None:
    """Return the host and port of a slot's master from a CLUSTER SLOTS reply, or None if the slot is unassigned.

    An empty host means the node that was queried.
    """
    for first, last, master, *_ in nodes if isinstance(nodes, list) else ():
        if first <= slot <= last:
            host = master[0]
            return (host.decode() if isinstance(host, bytes) else ""), int(master[1])
    return None


def parse_redirect(error: ServerError) -> tuple[str, int] | None:
    """Return the target of a MOVED or ASK error, or None for any other error."""
    if error.code not in {"MOVED", "ASK"}:
        return None
    host, _, port = error.text.split(" ")[2].rpartition(":")
    return host, int(port)
