"""A worker with a planted bug, to show that the proof tests detect it.

Usage: ``python broken_worker.py FAULT [SETTING=VALUE] -A ... worker ...``
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from msgspec import structs

from celeriac.adapters.sqlite import settle as sqlite_settle
from celeriac.adapters.sqlite.broker import SqliteBroker
from celeriac.adapters.sqlite.sweep import SqliteSweeper
from celeriac.model.message import Ack, Claim, Receipt, Record, Settlement, SettleResult

_EACH = 10
"""The bug affects one in this many tasks, chosen by id or key so that restarts do not change the choice."""
_BETWEEN_S = 0.05


def _kept(records: Iterable[Record]) -> tuple[Record, ...]:
    return tuple(record for record in records if int(record.id[-8:]) % _EACH)


def forgets_results() -> None:
    """Acknowledges a task without its result."""
    whole = sqlite_settle.write_records

    def write_records(conn: Any, records: Sequence[Record]) -> bool:
        kept = _kept(records)
        return not kept or whole(conn, kept)

    sqlite_settle.write_records = write_records


def forgets_acknowledgements() -> None:
    """Stores a result without acknowledging its task, which then runs again when it is redelivered."""
    whole = sqlite_settle.settle_acks

    def settle_acks(conn: Any, node: int, receipts: Sequence[Receipt], any_cancelled: bool) -> None:
        # Keys of tasks that were sent together are consecutive.
        held = [one for one in receipts if one.attempt > 1 or int(one.key) % _EACH]
        whole(conn, node, held, any_cancelled)

    sqlite_settle.settle_acks = settle_acks


def stores_before_it_acknowledges() -> None:
    """Stores results and acknowledges in separate transactions. A crash between them repeats a finished task."""
    whole = SqliteBroker.settle

    def settle(self: SqliteBroker, settlements: Sequence[Settlement], then_take: Claim | None = None) -> SettleResult:
        records = [record for one in settlements for record in one.records]
        if records:
            whole(self, [Settlement(None, Ack(), tuple(records))], None)
            time.sleep(_BETWEEN_S)
        return whole(self, [structs.replace(one, records=()) for one in settlements], then_take)

    SqliteBroker.settle = settle  # type: ignore[method-assign]


def sweeps_nothing() -> None:
    """Never requeues the messages of dead nodes."""
    SqliteSweeper.sweep = lambda self: 0  # type: ignore[method-assign]


def forgets_results_on_redis() -> None:
    """Acknowledges a task without its result."""
    from celeriac.adapters.redis.broker import RedisBroker

    whole = RedisBroker.settle

    def settle(self: RedisBroker, settlements: Sequence[Settlement], then_take: Claim | None = None) -> SettleResult:
        return whole(self, [structs.replace(one, records=_kept(one.records)) for one in settlements], then_take)

    RedisBroker.settle = settle  # type: ignore[method-assign]


def stores_before_it_acknowledges_on_redis() -> None:
    """Stores results in one step and acknowledges in the next."""
    from celeriac.adapters.redis.broker import RedisBroker

    whole = RedisBroker.settle

    def settle(self: RedisBroker, settlements: Sequence[Settlement], then_take: Claim | None = None) -> SettleResult:
        kept = [Settlement(None, Ack(), one.records) for one in settlements if one.records]
        if kept:
            whole(self, kept, None)
            time.sleep(_BETWEEN_S)
        return whole(self, [structs.replace(one, records=()) for one in settlements], then_take)

    RedisBroker.settle = settle  # type: ignore[method-assign]


def forgets_results_on_rabbitmq() -> None:
    """Acknowledges a task without its result."""
    from celeriac.adapters.amqp.rpc.backend import RpcBackend

    whole = RpcBackend.write

    def write(self: RpcBackend, records: Sequence[Record]) -> None:
        whole(self, _kept(records))

    RpcBackend.write = write  # type: ignore[method-assign]


FAULTS: dict[str, Callable[[], None]] = {
    fault.__name__: fault
    for fault in (
        forgets_results,
        forgets_acknowledgements,
        stores_before_it_acknowledges,
        sweeps_nothing,
        forgets_results_on_redis,
        stores_before_it_acknowledges_on_redis,
        forgets_results_on_rabbitmq,
    )
}

if __name__ == "__main__":
    from celeriac.cli import main

    _, fault, *words = sys.argv
    begin = words.index("-A")
    FAULTS[fault]()
    sys.exit(main([*words[begin:], "--", *words[:begin]], prog_name="broken"))
