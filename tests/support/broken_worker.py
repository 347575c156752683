"""A worker with a planted bug, to show that the proof tests detect it.

Usage: ``python broken_worker.py FAULT [SETTING=VALUE] -A ... worker ...``
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from msgspec import structs

from celeriac._core.model.message import Ack, ClaimRequest, Receipt, Record, Settlement, SettleResult
from celeriac.adapters.sqlite import settle as sqlite_settle
from celeriac.adapters.sqlite.broker import SqliteBroker
from celeriac.adapters.sqlite.sweep import SqliteSweeper

_FAULT_EVERY = 10
"""The bug affects one in this many tasks, chosen by id or key so that restarts do not change the choice."""
_ACK_DELAY_S = 0.05


def _kept(records: Iterable[Record]) -> tuple[Record, ...]:
    return tuple(record for record in records if int(record.id[-8:]) % _FAULT_EVERY)


def forgets_results() -> None:
    """Acknowledges a task without its result."""
    original = sqlite_settle.write_records

    def write_records(conn: Any, records: Sequence[Record]) -> None:
        if kept := _kept(records):
            original(conn, kept)

    sqlite_settle.write_records = write_records


def forgets_acknowledgements() -> None:
    """Stores a result without acknowledging its task, which then runs again when it is redelivered."""
    original = sqlite_settle.settle_acks

    def settle_acks(conn: Any, node: int, receipts: Sequence[Receipt], any_cancelled: bool) -> None:
        # Keys of tasks that were sent together are consecutive.
        held = [receipt for receipt in receipts if receipt.attempt > 1 or int(receipt.key) % _FAULT_EVERY]
        original(conn, node, held, any_cancelled)

    sqlite_settle.settle_acks = settle_acks


def stores_before_it_acknowledges() -> None:
    """Stores results and acknowledges in separate transactions. A crash between them repeats a finished task."""
    original = SqliteBroker.settle

    def settle(
        self: SqliteBroker, settlements: Sequence[Settlement], then_take: ClaimRequest | None = None
    ) -> SettleResult:
        records = [record for settlement in settlements for record in settlement.records]
        if records:
            original(self, [Settlement(None, Ack(), tuple(records))], None)
            time.sleep(_ACK_DELAY_S)
        return original(self, [structs.replace(settlement, records=()) for settlement in settlements], then_take)

    SqliteBroker.settle = settle  # type: ignore[method-assign]


def sweeps_nothing() -> None:
    """Never requeues the messages of dead nodes."""
    SqliteSweeper.sweep = lambda self: 0  # type: ignore[method-assign]


def forgets_results_on_redis() -> None:
    """Acknowledges a task without its result."""
    from celeriac.adapters.redis.broker import RedisBroker

    original = RedisBroker.settle

    def settle(
        self: RedisBroker, settlements: Sequence[Settlement], then_take: ClaimRequest | None = None
    ) -> SettleResult:
        return original(
            self,
            [structs.replace(settlement, records=_kept(settlement.records)) for settlement in settlements],
            then_take,
        )

    RedisBroker.settle = settle  # type: ignore[method-assign]


def stores_before_it_acknowledges_on_redis() -> None:
    """Stores results in one step and acknowledges in the next."""
    from celeriac.adapters.redis.broker import RedisBroker

    original = RedisBroker.settle

    def settle(
        self: RedisBroker, settlements: Sequence[Settlement], then_take: ClaimRequest | None = None
    ) -> SettleResult:
        kept = [Settlement(None, Ack(), settlement.records) for settlement in settlements if settlement.records]
        if kept:
            original(self, kept, None)
            time.sleep(_ACK_DELAY_S)
        return original(self, [structs.replace(settlement, records=()) for settlement in settlements], then_take)

    RedisBroker.settle = settle  # type: ignore[method-assign]


def forgets_results_on_rabbitmq() -> None:
    """Acknowledges a task without its result."""
    from celeriac.adapters.amqp.rpc.backend import RpcBackend

    original = RpcBackend.write

    def write(self: RpcBackend, records: Sequence[Record]) -> None:
        original(self, _kept(records))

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
