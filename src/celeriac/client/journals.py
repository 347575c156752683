"""The journals of durable tasks in the state store: reading, changing, events, and the form for display."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from celeriac.client.options import resolve_options_by_name
from celeriac.client.protocols import AppLike
from celeriac.core import durable as rules
from celeriac.core.durable import Journal, Notification, Payload, RecordedStep, StepKind, StepOutcome, Wait
from celeriac.execution.failures import require_fit
from celeriac.model.durable import COPY_PROPERTY
from celeriac.model.errors import (
    BackendError,
    BackendUnavailable,
    CeleriacError,
    DecodeError,
    EncodeError,
    ImproperlyConfigured,
    JournalLost,
)
from celeriac.model.ids import new_id
from celeriac.model.message import Message
from celeriac.model.shield import shielded
from celeriac.runtime.batches import batched
from celeriac.settings.adapters import result_formats
from celeriac.settings.serializers import result_serializer
from celeriac.wire.headers import decode_mapping, encode_mapping
from celeriac.wire.serialization.serializers import load_body

_CONFLICTS_MAX = 10_000
"""The limit on attempts of one change. Each conflict means that another process has succeeded."""
_PAGE_S = 3 * rules.JOURNAL_S
"""The lifetime of a page. It is renewed after a third of this, so it outlasts its journal."""

_SHOWN_IDS_MAX = 100
_KEYS_PER_READ = 500

_encode = msgspec.msgpack.Encoder().encode
_decode_journal = msgspec.msgpack.Decoder(Journal).decode
_decode_page = msgspec.msgpack.Decoder(dict[str, RecordedStep]).decode


def journal_key(task_id: str) -> str:
    """Return the key of a task's journal in the state store."""
    return f"durable:{task_id}"


class StoredJournal:
    """The journal of one task. It is assumed to be absent until it is read or a write conflicts. Not thread-safe.

    Values are encrypted if the app has keys, unless `is_encrypted` is false: the sender of an event cannot know the task.

    Raises:
        ImproperlyConfigured: There is no state store.
        BackendUnavailable: From any method, if the store cannot be reached.
    """

    def __init__(self, app: AppLike, task_id: str, is_encrypted: bool = True) -> None:
        self._app = app
        self._is_encrypted = is_encrypted
        self._key = journal_key(task_id)
        self._store = app.state_store.open("a durable task")
        self._data: bytes | None = None
        self.journal = Journal()
        """The journal as it was last read or written."""
        self.steps: dict[str, RecordedStep] = {}
        """The steps of the journal, and of its pages that have been read or written."""
        self._known_pages: set[str] = set()

    def read(self) -> bool:
        """Read the journal, and return whether it exists. Raises JournalLost if it is malformed."""
        (data,) = self._store.get_many([self._key])
        self._remember(Journal() if data is None else self._decoded(_decode_journal, data), data)
        return data is not None

    def read_pages(self) -> None:
        """Complete `steps`. Raises JournalLost if a page is missing."""
        pages = [page for page in self.journal.pages if page not in self._known_pages]
        earlier = [self._decoded(_decode_page, data) for data in self._read_pages(pages)]
        if earlier:
            self.steps = {name: step for steps in (*earlier, self.steps) for name, step in steps.items()}
        self._known_pages.update(pages)

    @shielded
    def change(self, transition: Callable[[Journal], Journal | None]) -> None:
        """Apply a transition and renew the journal's lifetime. If the transition returns None, write nothing.

        It is applied again to the newer journal whenever another process has written first.
        """
        for _ in range(_CONFLICTS_MAX):
            before = self.journal
            journal = transition(before)
            if journal is None:
                return
            steps = journal.steps
            journal = self._paged(journal)
            data = _encode(journal)
            keep_s = rules.lifetime_s(journal, self._app.conf.seconds("result_expires"))
            if self._store.compare_and_set(self._key, self._data, data, keep_s):
                self.steps.update(steps)
                self._known_pages.update(journal.pages[len(before.pages) :])
                self._remember(journal, data)
                if before.pages and not journal.pages:
                    with suppress(BackendError):  # they expire
                        self._store.delete_many([self._page_key(page) for page in before.pages])
                return
            self.read()
        raise BackendUnavailable(f"other processes keep changing {self._key}; try again")

    def _paged(self, journal: Journal) -> Journal:
        """Renew old pages, and move the journal's steps to a new page if they have become large."""
        now = self._app.times.wall()
        if journal.pages and now - journal.pages_at > rules.JOURNAL_S:
            with suppress(JournalLost):  # the next run reports it
                for page, data in zip(journal.pages, self._read_pages(journal.pages), strict=True):
                    self._store.set(self._page_key(page), data, _PAGE_S)
            journal = replace(journal, pages_at=now)
        if not rules.needs_page(journal):
            return journal
        page = new_id()[-12:]
        self._store.set(self._page_key(page), _encode(journal.steps), _PAGE_S)
        return rules.with_page(journal, page, now)

    def _read_pages(self, pages: Sequence[str]) -> list[bytes]:
        found = self._store.get_many([self._page_key(page) for page in pages]) if pages else ()
        if None in found:
            raise JournalLost(f"a page of {self._key} is missing from the state store, so its steps cannot be replayed")
        return [data for data in found if data is not None]

    def _page_key(self, page: str) -> str:
        return f"page:{page}:{self._key}"

    def _remember(self, journal: Journal, data: bytes | None) -> None:
        if journal.nesting != self.journal.nesting:
            self.steps = {}
        self.journal = journal
        self._data = data
        self.steps.update(journal.steps)

    def _decoded(self, decode: Callable[[bytes], Any], data: bytes) -> Any:
        try:
            return decode(data)
        except msgspec.MsgspecError as error:
            raise JournalLost(f"{self._key} in the state store cannot be read: {error}") from None

    def encode(self, value: Any) -> Payload:
        """Encode a value with the result serializer. Raises EncodeError, also if the value is too large."""
        conf = self._app.conf
        serializer = result_serializer(conf, self._is_encrypted)
        data = serializer.dumps([value])  # a custom serializer may accept only containers
        require_fit(len(data), conf["task_body_bytes_max"], "the value")
        return Payload(serializer.content_type, data)

    def decode(self, payload: Payload | None) -> Any:
        """Decode a value, accepting the formats of results. Raises DecodeError."""
        if payload is None:
            return None
        formats = self._app.conf.derived(result_formats)
        found = load_body(payload.data, payload.content_type, accept=formats.accepted | {formats.written, "encrypted"})
        if not isinstance(found, (list, tuple)) or len(found) != 1:
            raise DecodeError("the recorded value is malformed")
        return found[0]


def new_copy(continuation: Message) -> Message:
    """Return a continuation with a new copy id."""
    properties = {**decode_mapping("properties", continuation.properties), COPY_PROPERTY: new_id()}
    return replace(continuation, properties=encode_mapping("properties", properties))


def notify(
    app: AppLike, task_id: str, name: str, value: Any, failed_attempt: int | None = None, is_encrypted: bool = True
) -> bool:
    """Implement `AsyncResult.notify`. With `failed_attempt`, `value` is the error of that attempt of a call."""
    stored = StoredJournal(app, task_id, is_encrypted)

    def add(journal: Journal) -> Journal | None:
        stored.read_pages()
        added = journal if name in stored.steps else rules.with_event(journal, name, event, failed_attempt or 0)
        return None if added is journal else added

    try:
        rules.check_name(name)
        event = Notification(app.times.wall(), stored.encode(value), failed_attempt is not None)
        stored.change(add)
    except (ValueError, EncodeError) as error:
        raise type(error)(f"task {task_id}, event {name!r:.220}: {error}") from error.__cause__
    journal = stored.journal
    wait = stored.journal.wait
    # Also if an earlier call has added the event, because that call may have failed or been killed before this point.
    if wait is not None and wait.name == name and not journal.end and not rules.delay_s(journal, name, event.at):
        wake(app, wait)
    return journal.events.get(name) == event


def wake(app: AppLike, wait: Wait) -> None:
    """Publish the continuation of a wait without a delay."""
    wakeup = new_copy(wait.messages[0])
    app.producer.send(wakeup, resolve_options_by_name(app, wakeup.task).retries)


def journals_of(app: AppLike, task_ids: Sequence[str]) -> Iterator[Journal]:
    """Yield the readable journals of any tasks, without their pages. Raises BackendUnavailable."""
    try:
        store = app.state_store.open("a durable task")
    except BackendUnavailable:
        raise
    except ImproperlyConfigured:  # no task is durable
        return
    for some in batched(task_ids, _KEYS_PER_READ):
        for data in filter(None, store.get_many([journal_key(task_id) for task_id in some])):
            with suppress(msgspec.MsgspecError):  # the next run reports it
                yield _decode_journal(data)


def resume_call(app: AppLike, task_id: str, name: str, attempt: int) -> None:
    """Notify a durable task that the failed tasks of its call are about to be retried. Raises BackendUnavailable."""
    stored = StoredJournal(app, task_id)
    with suppress(JournalLost):  # its next run reports it
        stored.read()
        stored.change(lambda journal: rules.with_resumed_call(journal, name, attempt))


class JournalEntry(Struct, frozen=True):
    """A durable call of a task. Times are POSIX seconds."""

    name: str
    kind: StepKind
    started_at: float
    ended_at: float | None = None
    """None for a wait or a loop that has not ended."""
    outcome: StepOutcome | None = None
    until_at: float | None = None
    """The deadline of a wait that has not ended, if it has one."""
    task_ids: tuple[str, ...] = ()
    """The first 100 tasks of a call that has failed or not ended."""


class JournalView(Struct, frozen=True):
    """The progress of a durable task, without its values."""

    steps: list[JournalEntry]
    """In the order of their starts. A task that has succeeded keeps only its last steps."""
    wait: JournalEntry | None
    """The step at which the task is suspended, if it is."""
    events: dict[str, float]
    """The events that the task has not read, with the times of their arrival."""
    end: str | None
    """The state in which the task has ended, or None."""
    owner: str | None
    """The copy id of the message that has run the task last, or None before its first run."""

    def is_owned_by(self, continuation: Message) -> bool:
        """Return whether a continuation has run the task, or is the retry of one that has. A timer has not."""
        return bool(self.owner and self.owner.encode() in continuation.properties)


def read_journal(app: AppLike, task_id: str) -> JournalView | None:
    """Return the progress of a durable task, or None if it has no journal. No value is decoded.

    Raises:
        ImproperlyConfigured: There is no state store.
        BackendUnavailable: The store cannot be reached.
        JournalLost: The journal is malformed.
    """
    stored = StoredJournal(app, task_id)
    if not stored.read():
        return None
    with suppress(JournalLost):  # the task has just ended, or its next run reports the loss
        stored.read_pages()
    journal = stored.journal
    entries = {
        name: JournalEntry(name, step.kind, step.started_at, step.ended_at, step.outcome)
        for name, step in stored.steps.items()
    }
    for name, begun in (journal.resumable | journal.open_steps).items():
        ids = () if begun.sent is None else begun.sent.task_ids[:_SHOWN_IDS_MAX]
        entries[name] = JournalEntry(name, begun.kind, begun.started_at, until_at=begun.until_at, task_ids=ids)
    return JournalView(
        sorted(entries.values(), key=lambda entry: entry.started_at),
        None if journal.wait is None else entries.get(journal.wait.name),
        {name: event.at for name, event in journal.events.items()},
        journal.end or None,
        journal.owner,
    )


def find_journal(app: AppLike, task_id: str) -> JournalView | None:
    """Like `read_journal`, but also return None if the journal cannot be read. For callers that only explain."""
    with suppress(CeleriacError):
        return read_journal(app, task_id)
    return None
