"""Administrative operations and wakeups for the queues of a memory store."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from celeriac.adapters.memory.store import CancelFlag, MemoryStore, StoredMessage
from celeriac.model.message import DeadLetter, Depth, MessageState, PeekedMessage
from celeriac.model.ports.lanes import Lane
from celeriac.system.sockets import Wakeup


def depth(store: MemoryStore, queues: Sequence[str]) -> list[Depth]:
    """Return the message counts of the named queues (default: all), sorted by name."""
    with store.lock:
        store.return_expired()
        claimed = Counter(held.message.queue for held, _ in store.claimed.values())
        dead = Counter((letter.message.queue, letter.parked) for letter in store.letters.dead.values())
        counts = []
        for name in sorted(set(queues) or store.queues_by_name):
            queue_state = store.queues_by_name.get(name)
            if queue_state is not None:
                store.promote(queue_state)
            counts.append(
                Depth(
                    queue=name,
                    ready=len(queue_state.ready) if queue_state else 0,
                    delayed=len(queue_state.delayed) if queue_state else 0,
                    claimed=claimed[name],
                    dead=dead[name, False],
                    parked=dead[name, True],
                    paused=queue_state.paused if queue_state else False,
                    failed=store.letters.failed_by_queue[name],
                )
            )
        return counts


def peek(store: MemoryStore, queue: str, limit: int, state: MessageState | None = None) -> list[PeekedMessage]:
    """Return the next messages in delivery order, optionally only those in `state`."""
    with store.lock:
        store.return_expired()
        queue_state = store.queues_by_name.get(queue)
        if queue_state is None:
            return []
        store.promote(queue_state)
        held = [store.waiting[key] for _, key in sorted(queue_state.ready_positions()) + sorted(queue_state.delayed)]
        held += [one for _, (one, _) in sorted(store.claimed.items()) if one.message.queue == queue]
        views = [_view(store, one) for one in held]
        wanted = views if state is None else [view for view in views if view.state == state]
        return wanted[: max(limit, 0)]


def _view(store: MemoryStore, held: StoredMessage) -> PeekedMessage:
    if held.receipt_key in store.claimed:
        return PeekedMessage(held.message, "claimed", None, held.attempt, held.crashes)
    state: MessageState = "ready" if held.due_at is None and held.key in store.waiting else "delayed"
    return PeekedMessage(held.message, state, held.due_at, held.attempt, held.crashes)


def lanes(store: MemoryStore, queue: str) -> dict[str, Lane]:
    """Return the named lanes of a queue."""
    with store.lock:
        waiting = peek(store, queue, len(store.waiting) + len(store.claimed))
        counts = Counter(each.message.lane for each in waiting if each.state != "claimed" and each.message.lane)
        firsts = {each.message.lane: each for each in reversed(waiting)}
        found = {name: Lane(name, count, firsts[name]) for name, count in counts.items()}
        for name, members in store.queues_by_name[queue].ordered.items() if queue in store.queues_by_name else ():
            found[name] = Lane(name, counts[name], _view(store, members[0]), is_parked=members[0].key in store.buried)
        return found


def purge(store: MemoryStore, queue: str) -> int:
    """Delete the ready and delayed messages of a queue and return their number."""
    with store.lock:
        queue_state = store.queues_by_name.get(queue)
        if queue_state is None:
            return 0
        keys = [*queue_state.ready, *(key for _, key in queue_state.delayed)]
        queue_state.remove([store.waiting[key] for key in keys])
        for key in keys:
            store.start_cancellation_expiry(store.waiting.pop(key))
        return len(keys)


def dead(store: MemoryStore, queue: str | None, limit: int) -> list[DeadLetter]:
    """Return dead letters, including parked ones, newest first."""
    with store.lock:
        letters = reversed(store.letters.dead.values())
        return [letter for letter in letters if queue in {None, letter.message.queue}][: max(limit, 0)]


def revive(store: MemoryStore, ids: Sequence[str], parked_tasks: Sequence[str], until_at: float | None) -> int:
    """Requeue dead letters, clearing their crash counts and failure results. Return their number."""
    tasks = frozenset(parked_tasks)
    with store.lock:
        parked = {key for key, one in store.letters.dead.items() if one.parked and one.message.task in tasks}
        held = _requeue_dead(store, sorted(parked | store.letters.keys_of(ids, until_at)))
        for one in held:
            store.results.forget_failure(one.message.id)
        return len(held)


def drop(store: MemoryStore, ids: Sequence[str], until_at: float | None) -> int:
    """Delete dead letters permanently and return their number."""
    with store.lock:
        keys = store.letters.keys_of(ids, until_at)
        for key in keys:
            store.delete_buried(key)
        return len(keys)


def _requeue_dead(store: MemoryStore, keys: Sequence[int]) -> list[StoredMessage]:
    parked = {key for key in keys if key in store.letters.dead and store.letters.dead[key].parked}
    held = [store.pop_buried(key) for key in keys]
    for one in held:
        one.crashes = 0
        (store.enqueue if one.key in parked else store.enqueue_as_new)(one, None)
    if held:
        store.wake()
    return held


def pause(store: MemoryStore, queue: str, paused: bool) -> None:
    """Pause or resume deliveries from a queue, creating the queue if necessary."""
    with store.lock:
        store.queue_state(queue).paused = paused
        store.wake()


def cancel(store: MemoryStore, ids: Sequence[str], keep_s: float) -> None:
    """Flag tasks as cancelled and requeue their parked messages."""
    by_id = frozenset(ids)
    with store.lock:
        store.expire_flags()
        until_at = store.clock.wall() + keep_s
        for task_id in ids:
            store.flags[task_id] = CancelFlag(until_at, keep_s, store.last_key)
        _requeue_dead(store, [key for key, one in store.letters.dead.items() if one.parked and one.message.id in by_id])


def listen(store: MemoryStore, queues: Sequence[str]) -> Wakeup:
    """Register and return a wakeup pipe for these queues."""
    wakeup = Wakeup()
    with store.lock:
        store.wakeups[wakeup] = frozenset(queues)
    return wakeup


def unlisten(store: MemoryStore, wakeup: Wakeup) -> None:
    """Unregister and close a wakeup pipe."""
    with store.lock:
        store.wakeups.pop(wakeup, None)
        wakeup.close()


def notify_queue(store: MemoryStore, queue: str) -> None:
    """Wake the consumers that wait for this queue."""
    with store.lock:
        store.woken.notify_all()
        for wakeup, queues in store.wakeups.items():
            if queue in queues:
                wakeup.notify()


def next_due_at(store: MemoryStore, queues: Sequence[str]) -> float | None:
    """Return when the next delayed message of these queues is due, or None."""
    with store.lock:
        queues_by_name = [store.queues_by_name.get(name) for name in queues]
        return min((one.delayed[0][0] for one in queues_by_name if one is not None and one.delayed), default=None)


def version(store: MemoryStore) -> int:
    """Requeue expired claims, then return a counter that grows whenever a message may have become available."""
    with store.lock:
        store.return_expired()
        return store.version
