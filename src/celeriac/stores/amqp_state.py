"""What a broker that keeps messages alone knows of them beside that: cancellations and pauses, in a store of keys.

RabbitMQ has no place for either, so they lie where the setting ``state_backend`` says. The keys name the cluster by the
name it calls itself, since one process may reach it by another address than the next.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from celeriac.model.errors import BackendMisconfigured, BackendRejected, BackendUnavailable
from celeriac.model.ports import KvAtomic
from celeriac.stores.faults import StoreFault, StoreMisconfigured, StoreRejected, StoreUnavailable

CANCEL_KEEP_S = 366 * 86400.0
"""A message may wait for its time for as long as that, and nobody can tell whether one is still there."""
_SEEN_KEEP_S = 86400.0
"""So long at least after a delivery: it may come back, as long as who had it dies of it."""
_PAUSED_FOR_S = 1.0
"""For so long an answer about pauses is good."""
_WITHOUT = (
    "there is no state_backend: revoked tasks are known to those workers alone that hear of it while they live, as with "
    "Celery; queues cannot be paused; a task may run twice if its worker dies while its message is being copied, and "
    "the rest of a workflow if it dies between publishing the next step and the acknowledgement. A Redis "
    "as state_backend, or as result_backend, keeps all of that"
)


class Seen(NamedTuple):
    """What is known of a batch."""

    cancelled: frozenset[str]
    paused: frozenset[str]


_NOTHING = Seen(frozenset(), frozenset())


class StateStore:
    """A store of keys, opened at its first use: who only sends tasks need not reach it. Any thread.

    Its faults are raised as those of a broker, and say which store it is.

    :param place: names what the keys are about; called when something is asked for the first time
    """

    def __init__(self, kv: Any, place: Callable[[], str]) -> None:
        self._kv = kv
        self._find_place = place
        self._place = ""
        self._opening = threading.Lock()
        self._is_open = False

    def close(self) -> None:
        """Release the store. Idempotent; it opens again when it is used."""
        with self._opening:
            if self._is_open:
                self._is_open = False
                self._kv.close()
            self._place = ""

    def key(self, kind: str, name: str) -> str:
        """The key of one thing. Raises StoreUnavailable if the place cannot be found out now."""
        if not self._place:
            self._place = self._find_place()
        return f"amqp:{self._place}:{kind}:{name}"

    @contextmanager
    def asked(self) -> Iterator[KvAtomic]:
        """The open store, for some calls. Raises StoreUnavailable, StoreRejected or StoreMisconfigured."""
        try:
            with self._opening:
                if not self._is_open:
                    self._kv.open()
                    self._is_open = True
            yield self._kv
        except StoreFault as exc:
            raise _as_ours(exc, type(exc)) from exc
        except BackendUnavailable as exc:
            raise _as_ours(exc, StoreUnavailable) from exc
        except BackendRejected as exc:
            raise _as_ours(exc, StoreRejected) from exc
        except BackendMisconfigured as exc:
            raise _as_ours(exc, StoreMisconfigured) from exc


def _as_ours(exc: Exception, kind: type[Exception]) -> Exception:
    return kind(f"the store of cancellations and pauses (state_backend): {exc}")


class AmqpState:
    """Cancellations and pauses, where there is a store for them. Any thread.

    :param store: None if there is none
    """

    def __init__(self, store: StateStore | None) -> None:
        self._store = store
        self._paused: dict[str, tuple[float, bool]] = {}
        """Until when an answer is good, and what it was."""

    @property
    def keeps(self) -> bool:
        """True if there is a store for it."""
        return self._store is not None

    def close(self) -> None:
        """Release the store. Idempotent."""
        self._paused.clear()
        if self._store is not None:
            self._store.close()

    def notices(self) -> list[str]:
        """What who starts a worker should know."""
        return [] if self.keeps else [_WITHOUT]

    # ---------------------------------------------------------------- looking

    def seen(self, ids: Sequence[str], queues: Sequence[str] = ()) -> Seen:
        """Which of these tasks are cancelled, and which of these queues are paused; one round trip, none without a
        store. Raises StoreUnavailable: then nobody knows, and nothing of that batch may run yet."""
        store = self._store
        if store is None or not (ids or queues):
            return _NOTHING
        names = [store.key("cancelled", each) for each in ids]
        with store.asked() as kv:
            values = kv.get_many([*names, *(store.key("paused", queue) for queue in queues)])
            found = [place for place, value in enumerate(values[: len(ids)]) if value is not None]
            for place in found:
                _shorten(kv, names[place], values[place])
        flags = values[len(ids) :]
        self._note_paused(queues, flags)
        return Seen(
            frozenset(ids[place] for place in found),
            frozenset(queue for queue, flag in zip(queues, flags, strict=True) if flag is not None),
        )

    def cancelled(self, ids: Sequence[str]) -> frozenset[str]:
        """Which of these tasks are cancelled. Raises StoreUnavailable."""
        return self.seen(ids).cancelled

    def paused(self, queues: Sequence[str]) -> frozenset[str]:
        """Which of these queues are paused. Raises StoreUnavailable."""
        return self.seen((), queues).paused

    def is_paused(self, queue: str) -> bool:
        """True if the queue was paused at a look that is not older than a second, or older while the store is away.
        Raises StoreUnavailable if nothing is known of it yet."""
        if self._store is None:
            return False
        until, was = self._paused.get(queue, (0.0, None))
        if was is not None and time.monotonic() < until:
            return was
        try:
            return queue in self.paused((queue,))
        except StoreUnavailable:
            if was is None:
                raise
            return was

    def _note_paused(self, queues: Sequence[str], flags: Sequence[bytes | None]) -> None:
        until = time.monotonic() + _PAUSED_FOR_S
        self._paused.update(
            {queue: (until, flag is not None) for queue, flag in zip(queues, flags, strict=True)},
        )

    # ---------------------------------------------------------------- doing

    def cancel(self, ids: Sequence[str], keep_s: float) -> None:
        """Mark tasks as cancelled, for a year or until they are delivered and `keep_s` are over, a day at least.
        Without a store nothing is done. Raises StoreUnavailable: then some of them may be marked."""
        store = self._store
        if store is None:
            return
        names = [store.key("cancelled", each) for each in ids]
        value = repr(float(keep_s)).encode("ascii")
        with store.asked() as kv:
            for name in names:
                kv.set(name, value, max(keep_s, CANCEL_KEEP_S))

    def pause(self, queue: str, paused: bool) -> None:
        """Stop or resume deliveries from a queue. Raises StoreRejected if there is no store for it, StoreUnavailable."""
        store = self._store
        if store is None:
            if paused:
                raise StoreRejected(
                    f"queue {queue!r} cannot be paused, since nothing would keep that: RabbitMQ does not; give the address "
                    "of a Redis as state_backend"
                )
            return
        name = store.key("paused", queue)
        with store.asked() as kv:
            if paused:
                kv.set(name, b"1", None)
            else:
                kv.delete_many([name])
        self._note_paused((queue,), (b"1" if paused else None,))


def _shorten(kv: KvAtomic, name: str, value: bytes | None) -> None:
    """Its message has been found, so the mark need not stay much longer."""
    try:
        keep_s = float(value or b"")
    except ValueError:  # not written by us
        return
    kv.compare_and_set(name, value, value, max(keep_s, _SEEN_KEEP_S))
