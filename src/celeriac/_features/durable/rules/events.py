"""The mailbox of a journal: which events it takes, and which of them a wait may read."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from celeriac._features.durable.rules.records import Event, Journal

EVENTS_MAX = 1000


def with_event(journal: Journal, event: Event) -> Journal | None:
    """Add an event to the mailbox. Return None if it is a repetition, or if the task is over.

    Raises:
        ValueError: The task has too many unread events.
    """
    if journal.is_over or event.id in journal.event_ids:
        return None
    if len(journal.events) >= EVENTS_MAX and not _is_awaited(journal, event.name):
        raise ValueError(f"it has {EVENTS_MAX:,} unread events already; send only events that it waits for")
    return replace(journal, events=(*journal.events, event), event_ids=(*journal.event_ids[-EVENTS_MAX:], event.id))


def _is_awaited(journal: Journal, name: str) -> bool:
    """Return whether the task waits for an event, and has none of that name that it can read."""
    if journal.wait is None or name not in journal.wait.events:
        return False
    return all(event.refusal for event in journal.events if event.name == name)


def events_for(journal: Journal, names: Collection[str], until_at: float | None) -> list[Event]:
    """Return the events with these names that were sent by the deadline, oldest first."""
    return [event for event in unread_events(journal, until_at) if event.name in names]


def unread_events(journal: Journal, until_at: float | None, undelivered: Sequence[Event] = ()) -> list[Event]:
    """Return the events of any name that were sent by the deadline, oldest first.

    Those of `undelivered` that are no repetitions follow, as if they had been added to the mailbox.
    """
    events = [*journal.events]
    known_ids = set(journal.event_ids) if undelivered else set()
    for event in undelivered:
        if event.id not in known_ids:
            known_ids.add(event.id)
            events.append(event)
    return [event for event in events if until_at is None or event.at <= until_at]


def without_event(journal: Journal, event_id: int) -> Journal:
    """Take an event out of the mailbox. If it has yet to be delivered, it will count as a repetition."""
    events = tuple(event for event in journal.events if event.id != event_id)
    if event_id in journal.event_ids:
        return replace(journal, events=events)
    return replace(journal, events=events, event_ids=(*journal.event_ids[-EVENTS_MAX:], event_id))


def with_refusal(journal: Journal, event_id: int, refusal: str) -> Journal:
    """Note that an event's value does not fit, so that it ends no wait."""
    events = (replace(event, refusal=refusal) if event.id == event_id else event for event in journal.events)
    return replace(journal, events=tuple(events))
