"""Worlds with real workers, whose clients act in transactions or meet a failover."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import TypeVar

from django.db.transaction import atomic, set_rollback

from celeriac.exceptions import BackendUnavailable, BrokerUnavailable
from support.shop.plans import Event
from support.shop.worlds import RealWorld

T = TypeVar("T")

_REPEAT_PAUSE_S = 0.2
_BUSY_COUNT = 4
_BUSY_S = 0.5
"""A failover is put off until `_BUSY_COUNT` pieces of work have begun within this time."""


class TransactionWorld(RealWorld):
    """The clients are the views of a Django site whose broker is ``django://``."""

    def perform(self, event: Event, names: Sequence[str], request: Callable[[], object]) -> bool:
        transaction = event.transaction
        if transaction is None:
            return super().perform(event, names, request)

        job = event.job if event.action == "send" else None
        entries = [self.recorder.begin("transaction", job=name, subject=event.action, request=job) for name in names]

        with atomic():
            with atomic() if transaction.savepoint_ending else nullcontext():
                request()
                if transaction.savepoint_ending == "rollback":
                    set_rollback(True)

            time.sleep(transaction.open_s)
            if transaction.ending == "rollback":
                set_rollback(True)
            if transaction.takes_effect:
                entries += self.begin_action(event, names)

        for begun in entries:
            self.recorder.end(begun, "done" if transaction.takes_effect else "rolled back")
        return transaction.takes_effect


class FailoverWorld(RealWorld):
    """The clients and the operator repeat what a server has not answered, except for a send that is in doubt.

    The world only begins the operation ``failover``. The test that has the servers then causes the fault, and ends it.
    """

    def apply(self, event: Event) -> None:
        if event.action == "failover":
            self.recorder.begin("failover")
        else:
            super().apply(event)

    def would_hit(self, event: Event) -> bool:
        if event.action != "failover":
            return super().would_hit(event)

        since_s = self.recorder.now_s() - _BUSY_S
        recent = [entry for entry in self.recorder.entries() if entry.at_s > since_s]
        return sum(entry.action == "work" and entry.outcome is None for entry in recent) >= _BUSY_COUNT

    def is_calm(self) -> bool:
        is_over = any(entry.action == "failover" and entry.outcome for entry in self.recorder.entries())
        return is_over and super().is_calm()

    def ask(self, request: Callable[[], T]) -> T:
        deadline_s = self.recorder.now_s() + self.stall_s
        while True:
            try:
                return request()
            except (BackendUnavailable, BrokerUnavailable) as error:
                print(f"{self.recorder.now_s():.2f} {error!r}", flush=True)
                if self.recorder.now_s() > deadline_s:
                    raise
            time.sleep(_REPEAT_PAUSE_S)

    def perform(self, event: Event, names: Sequence[str], request: Callable[[], object]) -> bool:
        if event.action != "send" or event.job.period_s:
            return super().perform(event, names, request)

        def send() -> bool:
            try:
                request()
            except BrokerUnavailable as error:
                if error.maybe_sent:
                    return False
                raise
            return True

        (begun,) = self.begin_action(event, names)
        is_confirmed = self.ask(send)
        self.recorder.end(begun, "done" if is_confirmed else "in doubt")
        return is_confirmed
