"""Discovery of the master through Redis Sentinel."""

from __future__ import annotations

import random
from collections.abc import Mapping
from typing import Any, NamedTuple

from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable, TlsError
from celeriac.adapters.redis.client.errors import check_replies
from celeriac.adapters.redis.client.nodes import Endpoint, NodeSearch, RedisNode, known_nodes
from celeriac.adapters.redis.client.transport import Command, RedisTransport, hello_command, pack
from celeriac.adapters.redis.client.url import RedisAddress

_SHORT_S = 0.4
"""Timeout for a sentinel whose answer would only confirm or correct one that is already known."""


class _Report(NamedTuple):
    """What one sentinel says."""

    master: Endpoint
    epoch: int
    """The number of the election that chose this master."""
    sentinel_ids: dict[Endpoint, str]
    """The ids of all sentinels of this master, by endpoint."""


def find_master(address: RedisAddress, deadline: float) -> Endpoint:
    """Return the master of the latest election that a sentinel knows of, and remember the other sentinels.

    All sentinels are queried, because some lag behind for a few seconds after an election, and one that is cut off from
    the majority names the former master for as long as that lasts.

    Raises:
        StoreUnavailable: No sentinel provided the master.
        StoreMisconfigured: Every sentinel denied access or does not know the master name.
    """
    sentinels = known_nodes(address)
    search = NodeSearch(sentinels, deadline)
    reports: list[_Report] = []
    for sentinel in search:
        timeout_s = search.share_s()
        if reports:
            if sentinels.has_failed_lately(sentinel):
                continue
            # The caller still has to connect to the master.
            timeout_s = min(timeout_s / 2, _SHORT_S)
        try:
            report = _query_sentinel(address, sentinel, timeout_s)
        except (StoreUnavailable, StoreMisconfigured) as exc:
            search.note_failure(sentinel, exc)
            continue
        sentinels.note_success(sentinel)
        sentinels.add(report.sentinel_ids)
        reports.append(report)
    if not reports:
        raise _no_master_error(address, search)
    newest = max(reports, key=lambda report: report.epoch)
    sentinels.replace(newest.sentinel_ids)
    return newest.master


def is_master_confirmed(address: RedisAddress, master: Endpoint, timeout_s: float) -> bool:
    """Return whether one random sentinel names this master."""
    sentinels = known_nodes(address)
    candidates = [each for each in sentinels.in_order() if not sentinels.has_failed_lately(each)]
    if not candidates:
        return False
    sentinel = random.choice(candidates)
    try:
        return _query_sentinel(address, sentinel, min(timeout_s, _SHORT_S)).master == master
    except (StoreUnavailable, StoreMisconfigured):
        sentinels.note_failure(sentinel)
        return False


def _no_master_error(address: RedisAddress, search: NodeSearch) -> Exception:
    errors = search.errors
    summary = f"no sentinel could provide the master {address.master_name!r}"
    if errors and all(isinstance(exc, StoreMisconfigured) for exc in errors):
        kind = TlsError if any(isinstance(exc, TlsError) for exc in errors) else StoreMisconfigured
        return kind(f"{summary} (master_name): {search.describe_errors()}")
    return StoreUnavailable(f"{summary}: {search.describe_errors()}")


def _query_sentinel(address: RedisAddress, sentinel: Endpoint, timeout_s: float) -> _Report:
    """Return what a sentinel says. Raises `StoreUnavailable` or `StoreMisconfigured`."""
    commands: list[Command] = [
        hello_command(address.sentinel_user, address.sentinel_password, ""),
        ["SENTINEL", "GET-MASTER-ADDR-BY-NAME", address.master_name],
        ["SENTINEL", "MASTER", address.master_name],
        ["SENTINEL", "SENTINELS", address.master_name],
        ["SENTINEL", "MYID"],
    ]
    transport = RedisTransport()
    transport.open_socket(sentinel, min(timeout_s, address.connect_timeout_s), address.sentinel_tls)
    try:
        hello, where, facts, others, own_id = transport.exchange(pack(commands), len(commands), timeout_s)
    finally:
        transport.close()
    host, port = sentinel
    check_replies([hello, where], f"the sentinel at {host}:{port}")
    if not where:
        raise StoreMisconfigured(f"{host}:{port} does not know the master {address.master_name!r}")
    # ACL rules may forbid the last three commands.
    info = _fields(facts)
    _check_min_other_sentinels(address, sentinel, info)
    ids: dict[Endpoint, str] = {}
    if isinstance(others, list) and isinstance(own_id, bytes):
        known_nodes(address).check_identity(RedisNode(sentinel, own_id.decode()))
        ids = dict(map(_parse_sentinel, others))
        ids[sentinel] = own_id.decode()
    return _Report(master=(where[0].decode(), int(where[1])), epoch=_number(info, b"config-epoch"), sentinel_ids=ids)


def _parse_sentinel(reply: Any) -> RedisNode:
    fields = _fields(reply)
    return RedisNode((fields[b"ip"].decode(), _number(fields, b"port")), fields[b"runid"].decode())


def _fields(reply: Any) -> dict[bytes, bytes]:
    return dict(zip(reply[::2], reply[1::2], strict=False)) if isinstance(reply, list) else {}


def _check_min_other_sentinels(address: RedisAddress, sentinel: Endpoint, info: Mapping[bytes, bytes]) -> None:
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
