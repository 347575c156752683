"""Redis Cluster support: locating the one server that holds an app's keys, which all share a hash tag."""

from __future__ import annotations

import binascii
from typing import Any, NamedTuple

from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.redis.client.errors import ServerError
from celeriac.adapters.redis.client.servers import Endpoint, RedisServer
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
            f"{where} is part of a cluster, so all keys of the app must be in one slot. Add ?cluster=true to the "
            f"URL (keys then begin with {CLUSTER_PREFIX}), or set global_keyprefix to a prefix with a hash tag"
        )
    return key_slot(prefix)


class ClusterView(NamedTuple):
    """What one server knows about its cluster."""

    master: RedisServer | None
    """The master of the app's slot, or None if the slot is unassigned."""
    ids: dict[Endpoint, str]
    """The ids of all masters and replicas, by endpoint."""


def parse_slots(reply: Any, slot: int, asked_host: str) -> ClusterView:
    """Parse the CLUSTER SLOTS reply of the server on `asked_host`."""
    master = None
    ids: dict[Endpoint, str] = {}
    for first, last, *members in reply:
        servers = [_parse_server(member, asked_host) for member in members]
        ids.update(servers)
        if first <= slot <= last:
            master = servers[0]
    return ClusterView(master, ids)


def _parse_server(member: Any, asked_host: str) -> RedisServer:
    host, port, server_id, *_ = member
    # A server without a host is on the one that was asked.
    return RedisServer((host.decode() if host else asked_host, int(port)), server_id.decode())


def parse_redirect(error: ServerError) -> tuple[str, int] | None:
    """Return the target of a MOVED or ASK error, or None for any other error."""
    if error.code not in {"MOVED", "ASK"}:
        return None
    # For example "MOVED 3999 127.0.0.1:6381", where 3999 is the slot.
    host, _, port = error.text.split(" ")[2].rpartition(":")
    return host, int(port)
