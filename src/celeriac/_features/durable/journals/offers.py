"""Sending the task of a `durable.call` whose caller stays in its run.

Normally the called task is published with the suspension of its caller, in the commit that acknowledges the caller's
message. A run that stays has no such commit. If it published the called task itself and was then killed, the next run
could not tell whether the task had been sent.

The run therefore stores the called task's messages as an *offer*, and publishes a *relay*. That is a message for the
built-in task ``celery.notify``, which accepts the offer. The called task is then committed with the acknowledgement of
the relay, as it would be with a suspension. Two rules make this safe:

- Either the relay accepts the offer, or the run withdraws it and sends the call with a suspension, but never both.
- The relay records the call in the journal before it sends the task, and only while the same run still holds the
  journal. A later run therefore either finds the call and waits for it, or can be sure that it is never sent.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from celeriac._client.protocols import AppLike
from celeriac._core.model.message import Message
from celeriac._core.model.ports import AtomicKvStore
from celeriac._features.durable import rules
from celeriac._features.durable.journals.call_outcomes import offer_key
from celeriac._features.durable.journals.store import StoredJournal, find_stored
from celeriac._features.durable.rules import Journal, OpenStep


class CallOffer(Struct, frozen=True):
    """A call that a relay may send."""

    id: str
    task_id: str
    task: str
    token: str
    """That of the run which makes the call."""
    page_count: int
    """The number of the journal's pages before the call."""
    key: str
    progress: OpenStep
    messages: tuple[Message, ...]
    is_accepted: bool = False


def store_offer(app: AppLike, offer: CallOffer) -> None:
    """Store an offer. Idempotent. Raises BackendError."""
    _store_of(app).add_if_absent(offer_key(offer.id), msgspec.msgpack.encode(offer), rules.JOURNAL_S)


def withdraw_offer(app: AppLike, offer: CallOffer) -> bool:
    """Delete an offer unless it was accepted, and return whether it is gone. Idempotent. Raises BackendUnavailable."""
    store = _store_of(app)
    key = offer_key(offer.id)
    return store.compare_and_set(key, msgspec.msgpack.encode(offer), None, None) or store.get_many([key])[0] is None


def accept_offer(app: AppLike, offer_id: str) -> Sequence[Message]:
    """Return the messages to commit with a relay, also if it is delivered again. Raises BackendUnavailable."""
    offer = _mark_accepted(_store_of(app), offer_key(offer_id))
    if offer is None:
        return ()
    stored = find_stored(app, offer.task_id, offer.task)
    stored.change(partial(_with_call, stored, offer))
    progress = stored.journal.open_steps.get(offer.key)
    if progress is not None and progress.sent == offer.progress.sent:
        return offer.messages
    return ()


def _mark_accepted(store: AtomicKvStore, key: str) -> CallOffer | None:
    while (data := store.get_many([key])[0]) is not None:
        offer = replace(msgspec.msgpack.decode(data, type=CallOffer), is_accepted=True)
        if store.compare_and_set(key, data, msgspec.msgpack.encode(offer), rules.JOURNAL_S):
            return offer
    return None


def _with_call(stored: StoredJournal, offer: CallOffer, journal: Journal) -> Journal | None:
    is_offering_run_active = journal.token == offer.token and journal.is_running
    if not is_offering_run_active or offer.key in journal.open_steps:
        return None
    stored.read_pages(start=offer.page_count)
    has_ended = offer.key in stored.steps
    return None if has_ended else rules.with_open_step(journal, offer.key, offer.progress)


def _store_of(app: AppLike) -> AtomicKvStore:
    return app._celeriac.state_store.open("a durable task")
