"""Sending an event to a durable task.

An event is added to the mailbox in the task's journal, where it stays until a wait reads it, so it may arrive before
the task waits for it. If the task is already waiting for it, the sender also publishes a wakeup. An event that is sent
in a database transaction must take effect only if that commits. It is therefore sent as a message for the built-in task
``celery.notify``, and a worker adds it.
"""

from __future__ import annotations

import base64
import hashlib
from typing import Any

import msgspec
from msgspec.structs import replace

from celeriac._client.calls import make_call
from celeriac._client.options import resolve_options_by_name
from celeriac._client.protocols import AppLike
from celeriac._core.model.context import is_in_dry_run
from celeriac._core.model.durable import NOTIFY_TASK, Recipient
from celeriac._core.model.errors import EncodeError
from celeriac._core.model.ids import new_id
from celeriac._core.model.internal_tasks import ServedTask
from celeriac._core.wire.codec.codec import mark_models
from celeriac._core.wire.sealing import seal, unseal
from celeriac._features.durable import rules
from celeriac._features.durable.journals.store import StoredJournal, find_stored, wake_if_due
from celeriac._features.durable.rules import Event, Journal
from celeriac._settings.serializers import sealing_of

_PLACE = ("event",)
"""That of an event in a message, which need not be encrypted itself. The sealed data names the recipient."""


def notify(app: AppLike, recipient: Recipient, name: str, value: Any, *, key: str | None = None) -> bool:
    """Implement `AsyncResult.notify`."""
    stored = find_stored(app, recipient.task_id, recipient.task)
    try:
        rules.check_name(name)
        event = Event(_event_id(name, key), name, app._celeriac.times.wall(), stored.encode(value, mark_models))
        if is_in_dry_run():
            return rules.with_event(stored.journal, event) is not None
        if app._celeriac.producer.is_in_transaction():
            return _send_as_message(stored, recipient, event)
        return _add(stored, recipient, event)
    except (ValueError, EncodeError) as error:
        raise type(error)(f"task {recipient.task_id}, event {name!r:.220}: {error}") from error.__cause__


def _event_id(name: str, key: object) -> int:
    if key is not None and not (isinstance(key, str) and key):
        raise ValueError(f"key must be text that is not empty, not {key!r:.80}")
    digest = hashlib.blake2b(msgspec.msgpack.encode((name, key or new_id())), digest_size=8).digest()
    return int.from_bytes(digest, "big")


def _add(stored: StoredJournal, recipient: Recipient, event: Event) -> bool:
    """Put an event into the mailbox and wake the task. Return whether the event is new."""
    is_added = False

    def add(journal: Journal) -> Journal | None:
        nonlocal is_added
        new_journal = rules.with_event(journal, event)
        is_added = new_journal is not None or event in journal.events  # a write whose reply was lost
        if new_journal is None:
            return None
        return replace(new_journal, task=journal.task or recipient.task or "")

    stored.change(add)
    wake_if_due(stored)
    return is_added


def _send_as_message(stored: StoredJournal, recipient: Recipient, event: Event) -> bool:
    """Send the event in the caller's transaction, to a worker that adds it. Return whether it would be new now.

    Writing the journal in that transaction would block the task from recording steps until the transaction ends.
    """
    if rules.with_event(stored.journal, event) is None:
        return False
    app = stored.app
    sealed = seal(sealing_of(app.conf, stored.encrypts), _PLACE, msgspec.msgpack.encode((recipient, event)))
    event_text = base64.b64encode(sealed).decode("ascii")
    options: dict[str, Any] = {"queue": stored.journal.queue or recipient.queue or _queue_of(app, recipient.task)}
    options["headers"] = ServedTask(stored.journal.task or recipient.task or "").as_headers()
    if app._celeriac.producer.facts().lanes == "ordered":  # or two children could add a task's events in either order
        options["order_key"] = {"durable_task": recipient.task_id}
    call = make_call(app, resolve_options_by_name(app, NOTIFY_TASK), (), {"event": event_text}, options, None)
    app._celeriac.producer.send(call.message, call.retries, call.on_published)
    return True


def _queue_of(app: AppLike, task: str | None) -> str:
    """Return the queue that a task is routed to. The workers of that queue support durable tasks."""
    registered_task = None if task is None else app.tasks.get(task)
    if registered_task is None:
        options = resolve_options_by_name(app, task or NOTIFY_TASK)
    else:
        options = registered_task._celeriac.resolved()
    return options.send.router.address_of(options.send.options).queue


def deliver_event(app: AppLike, event_text: str) -> None:
    """Add an event that was sent in a transaction. Idempotent."""
    data = unseal(sealing_of(app.conf), _PLACE, base64.b64decode(event_text))
    recipient, event = msgspec.msgpack.decode(data, type=tuple[Recipient, Event])
    _add(find_stored(app, recipient.task_id, recipient.task), recipient, event)
