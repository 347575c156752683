"""Discovery of the master through Redis Sentinel."""

from __future__ import annotations

import random
import time
from collections.abc import Mapping

from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable, TlsError
from celeriac.adapters.redis.client.errors import check_replies
from celeriac.adapters.redis.client.transport import Command, RedisTransport, hello_command, pack
from celeriac.adapters.redis.client.url import RedisAddress

_SHORT_S = 0.4
"""Timeout per sentinel when checking for a newer master."""


def find_master(address: RedisAddress, deadline: float) -> tuple[str, int]:
    """Return the master's host and port from the first sentinel that knows it.

    Raises:
        StoreUnavailable: No sentinel provided the master.
        StoreMisconfigured: Every sentinel denied access or does not know the master name.
    """
    errors: list[Exception] = []
    for sentinel in address.endpoints:
        remaining_s = deadline - time.monotonic()
        if remaining_s <= 0:
            break
        try:
            # Split the remaining time among the remaining sentinels, so that one dead host cannot use it all.
            asked_s = max(remaining_s / (len(address.endpoints) - len(errors)), 0.05)
            found, _ = _query_sentinel(address, sentinel, min(asked_s, remaining_s))
        except (StoreUnavailable, StoreMisconfigured) as exc:
            errors.append(exc)
            continue
        if found is not None:
            return found
        errors.append(
            StoreMisconfigured(f"{sentinel[0]}:{sentinel[1]} does not know the master {address.master_name!r}")
        )
    text = "; ".join(str(exc) for exc in errors) or "timed out before querying any sentinel"
    if errors and all(isinstance(exc, StoreMisconfigured) for exc in errors):
        kind = TlsError if any(isinstance(exc, TlsError) for exc in errors) else StoreMisconfigured
        raise kind(f"no sentinel could provide the master {address.master_name!r} (master_name): {text}")
    raise StoreUnavailable(f"no sentinel could provide the master {address.master_name!r}: {text}")


def newest_master(address: RedisAddress, *, one: bool = False) -> tuple[str, int] | None:
    """Return the master of the latest known election, or None if no sentinel reports one.

    All sentinels are queried, because some lag behind for a few seconds after an election. With `one`, only a random
    sentinel is queried.
    """
    found: dict[int, tuple[str, int]] = {}
    asked = (random.choice(address.endpoints),) if one else address.endpoints
    for sentinel in asked:
        try:
            where, epoch = _query_sentinel(address, sentinel, _SHORT_S)
        except (StoreUnavailable, StoreMisconfigured):
            continue
        if where is not None:
            found[epoch] = where
    return found[max(found)] if found else None


def _query_sentinel(
    address: RedisAddress, sentinel: tuple[str, int], timeout_s: float
) -> tuple[tuple[str, int] | None, int]:
    """Return the master that this sentinel reports and its configuration epoch."""
    transport = RedisTransport()
    transport.open_socket(sentinel, min(timeout_s, address.connect_timeout_s), address.sentinel_tls)
    try:
        commands: list[Command] = [
            hello_command(address.sentinel_user, address.sentinel_password, ""),
            ["SENTINEL", "GET-MASTER-ADDR-BY-NAME", address.master_name],
            ["SENTINEL", "MASTER", address.master_name],
        ]
        hello, where, facts = transport.exchange(pack(commands), len(commands), timeout_s)
        check_replies([hello, where], f"the sentinel at {sentinel[0]}:{sentinel[1]}")
        if not where:
            return None, 0
        info = dict(zip(facts[::2], facts[1::2], strict=False)) if isinstance(facts, list) else {}
        _check_min_other_sentinels(address, sentinel, info)
        return (where[0].decode(), int(where[1])), _number(info, b"config-epoch")
    finally:
        transport.close()


def _check_min_other_sentinels(address: RedisAddress, sentinel: tuple[str, int], info: Mapping[bytes, bytes]) -> None:
    """Reject a sentinel that sees too few peers, because it may be partitioned together with a demoted master."""
    if not address.min_other_sentinels or not info:
        return
    others = _number(info, b"num-other-sentinels")
    if others < address.min_other_sentinels:
        raise StoreUnavailable(
            f"the sentinel at {sentinel[0]}:{sentinel[1]} sees {others} other sentinels, but min_other_sentinels is "
            f"{address.min_other_sentinels}"
        )


def _number(info: Mapping[bytes, bytes], name: bytes) -> int:
    number = info.get(name, b"0")
    return int(number) if number.isdigit() else 0
