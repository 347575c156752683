"""Startup warnings about a Redis server's persistence, eviction and replication settings."""

from __future__ import annotations

from collections.abc import Mapping

from celeriac.stores.redis_address import RedisAddress
from celeriac.stores.redis_errors import ServerError
from celeriac.stores.redis_line import SharedRedisConnection

KEEPS_ALL = "noeviction"


def fetch_notices(shared: SharedRedisConnection, publish_replicas: int = 0) -> list[str]:
    """Return one warning, naming the setting, per way in which this server can lose tasks or results.

    Takes one round trip. Raises `StoreUnavailable` or `StoreMisconfigured`.
    """
    replies = shared.run([("INFO", section) for section in ("persistence", "memory", "replication", "cluster")])
    facts: dict[str, str] = {}
    for reply in replies:
        # ACL rules may forbid INFO, or the section may not exist. There is nothing to report then.
        if not isinstance(reply, ServerError):
            facts |= parse_info(reply)
    return build_notices(facts, shared.address, publish_replicas)


def parse_info(reply: bytes) -> dict[str, str]:
    """Parse an INFO reply into names and values."""
    pairs = (row.partition(":") for row in reply.decode("utf-8", "replace").splitlines())
    return {name: value for name, colon, value in pairs if colon}


def build_notices(facts: Mapping[str, str], address: RedisAddress, publish_replicas: int) -> list[str]:
    """Return the warnings that follow from the server's INFO fields."""
    notices: list[str] = []
    if facts.get("aof_enabled") == "0":
        notices.append(
            "the Redis server has appendonly off: tasks that it accepted since its last snapshot are lost when it dies; "
            "set appendonly yes"
        )
    policy = facts.get("maxmemory_policy", KEEPS_ALL)
    if policy != KEEPS_ALL:
        what = "results" if policy.startswith("volatile") else "tasks and results"
        notices.append(
            f"the Redis server has maxmemory-policy {policy}: when memory is low it silently evicts {what}; set "
            f"maxmemory-policy {KEEPS_ALL}"
        )
    replicas = int(facts.get("connected_slaves") or 0)
    is_cluster = facts.get("cluster_enabled") == "1"
    if not publish_replicas and (address.master_name or (is_cluster and replicas)):
        notices.append(
            "publish_replicas is 0: tasks that the master accepted but has not yet replicated are lost in a failover; "
            "set publish_replicas to 1 in broker_transport_options"
        )
    if publish_replicas > replicas:
        notices.append(
            f"publish_replicas is {publish_replicas}, and {replicas} replicas are connected: sending fails until there "
            "are enough"
        )
    if is_cluster:
        notices.append(
            f"all keys of this app begin with {address.prefix} and so are on one node of the cluster: it carries the "
            "whole load of the app; give each app its own global_keyprefix to spread the load"
        )
    return notices
