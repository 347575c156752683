"""The CouchDB broker: ``couchdb://user:password@host:5984/DATABASE``. Celery no longer has one.

A message is a document with these fields:

- ``queue`` and ``payload``.
- ``rank`` and ``stem``, which sort the messages by priority and then by the time of publishing.
- ``due_ms``, the time at which its delay or its lease ends. It is 0 if the message has never had either.
- ``deliveries`` and, once it has been delivered, ``claim``, a random value that identifies the last claim.

Every change names the revision that it replaces, so of several consumers that claim a message only one succeeds.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple
from urllib.parse import quote, unquote

from celeriac._core.model.stores.unknown_errors import mark_unknown
from celeriac._core.runtime.batches import batched
from celeriac.adapters.base.errors import StoreUnavailable
from celeriac.adapters.extra.couchdb.backend import CouchBackend
from celeriac.adapters.extra.couchdb.client import (
    DOCUMENTS_PER_REQUEST,
    VALUE_BYTES_MAX,
    CouchDatabase,
    Document,
    deletion,
)
from celeriac.adapters.simple.documents import DocumentBroker, Entry, after_ms, document_traits
from celeriac.adapters.simple.queues import QueueItem, Received
from celeriac.adapters.simple.stored_fields import from_json, to_json

_DEFAULT_DATABASE = "kombu_default"
_DESIGN = "celeriac-queues"
_INDEX = ("queue", "due_ms", "rank", "stem")
_PAGE = 1000
_SPARE = 20
"""Further candidates to list, because other consumers claim some of the first."""
_DUE_COMPARED = 100
"""Of the messages whose delay or lease has ended, this many of the earliest are compared by priority."""
_CONFLICTS_MAX = 20


class _Locator(NamedTuple):
    """The document of a listed message. It keeps its id when the message is replaced."""

    key: str
    revision: str


def _queue_key(queue: str) -> str:
    # The index compares text by Unicode collation, under which different names can be equal outside printable ASCII.
    return quote(queue, safe="")


class CouchBroker(DocumentBroker):
    """Queues in one database. Without a ``state_backend``, the state is kept in the same database."""

    handles_tls_options = True

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self._database = CouchDatabase(url, options, _DEFAULT_DATABASE)
        state = options.get("state") or CouchBackend(url, options, _DEFAULT_DATABASE)
        namespace = self._database.name if isinstance(state, CouchBackend) else ""
        limit = int(options.get("value_bytes_max", VALUE_BYTES_MAX))
        traits = document_traits("couchdb", "power", message_bytes_max=limit)
        super().__init__(url, {**options, "state": state}, traits, self._database.url, namespace)

    def _connect(self) -> None:
        self._database.connect(self.timeout_s)
        if self._database.get_many([f"_design/{_DESIGN}"]) == [None]:
            index = {"ddoc": _DESIGN, "name": "due", "index": {"fields": _INDEX}}
            # The server reports it as its own error if another process creates the index at the same time.
            if not self._database.request("POST", "/_index", {409, 500}, json=index).is_success:
                self._database.request("POST", "/_index", json=index)

    def _disconnect(self) -> None:
        self._database.close()

    def _document(self, queue: str, message: QueueItem) -> Document:
        entry = self._new_entry(message)
        fields = {"queue": _queue_key(queue), "due_ms": entry.due_ms, "rank": entry.rank, "stem": entry.stem}
        return {"_id": f"celeriac-message-{entry.stem}", **fields, "deliveries": 0, "payload": to_json(message.data)}

    def _send(self, queue: str, messages: list[QueueItem]) -> None:
        for some in batched(messages, DOCUMENTS_PER_REQUEST):
            saved = self._database.save([self._document(queue, message) for message in some])
            messages[: len(some)] = [message for message, is_saved in zip(some, saved, strict=True) if not is_saved]
            if not all(saved):
                raise StoreUnavailable(f"{self._database.url}: the id of a new message is in use")

    def _find(self, selector: Mapping[str, Any], page: int = _PAGE) -> Iterator[Document]:
        """Yield the matching messages without their payloads, in the order of the index."""
        query = {
            # Any value is at least null, so these conditions only make the query name each field of the index.
            "selector": {name: {"$gte": None} for name in _INDEX} | dict(selector),
            "fields": [*_INDEX, "_id", "_rev", "deliveries", "claim"],
            "sort": _INDEX,
            "use_index": _DESIGN,
            "limit": page,
        }

        while True:
            answer = self._database.request("POST", "/_find", json=query).json()
            yield from answer["docs"]
            if len(answer["docs"]) < page:
                return
            query["bookmark"] = answer["bookmark"]

    def _entries(self, queue: str, due_ms: object, page: int = _PAGE) -> Iterator[Entry]:
        """Yield the entries of a queue. `due_ms` is a value of that field, or a condition such as ``{"$gte": 0}``."""
        for each in self._find({"queue": _queue_key(queue), "due_ms": due_ms}, page):
            locator = _Locator(each["_id"], each["_rev"])
            yield Entry(each["rank"], each["stem"], each["due_ms"], each["deliveries"], "claim" in each, locator)

    def _list(self, queue: str) -> Iterable[Entry]:
        return {entry.stem: entry for entry in self._entries(queue, {"$gte": 0})}.values()

    def _ready(self, queue: str, limit: int) -> list[Entry]:
        # The index sorts by `due_ms` first. The fresh messages, which never had a delay or a lease, all have 0 there,
        # and so come in the order of priority. The others come in the order of their time. The start of each list is
        # read.
        wanted = min(limit, 2**31) + _SPARE
        fresh = list(islice(self._entries(queue, 0, min(wanted, _PAGE)), wanted))
        timed = max(wanted, _DUE_COMPARED)
        # With "$gt": 0, the server would read every fresh message too.
        due = islice(self._entries(queue, {"$gte": 1, "$lte": after_ms(0)}, min(timed, _PAGE)), timed)
        return sorted({entry.stem: entry for entry in (*fresh, *due)}.values())[:wanted]

    def _claim(self, queue: str, entries: Sequence[Entry], lease_s: float) -> Sequence[Received]:
        claim = uuid.uuid4().hex
        changed = list[Document]()
        for entry, found in zip(entries, self._database.get_many([each.locator.key for each in entries]), strict=True):
            if found is not None and found["_rev"] == entry.locator.revision:
                held = entry.claimed(lease_s)
                changed.append({**found, "due_ms": held.due_ms, "deliveries": held.deliveries, "claim": claim})
        won = [each for each, is_saved in zip(changed, self._database.save(changed), strict=True) if is_saved]
        return [Received((each["_id"], claim), from_json(each["payload"]), each["deliveries"]) for each in won]

    def _change(self, handles: Sequence[Any], change: Callable[[Document], Document]) -> list[Any]:
        """Replace the documents that are still held, and return the handles of the others."""
        # A handle is the id of a document and the random value that the claim wrote into its field `claim`.
        lost: list[Any] = []
        # Another thread of this process may be renewing the same lease, so a conflict does not mean that it is lost.
        for _ in range(_CONFLICTS_MAX):
            found = zip(handles, self._database.get_many([key for key, _ in handles]), strict=True)
            held = {handle: each for handle, each in found if each is not None and each.get("claim") == handle[1]}
            lost += [handle for handle in handles if handle not in held]
            saved = self._database.save([change(each) for each in held.values()])
            handles = [handle for handle, is_saved in zip(held, saved, strict=True) if not is_saved]
            if not handles:
                return lost
        text = f"{self._database.url}: a message changed {_CONFLICTS_MAX} times while it was written"
        raise mark_unknown(StoreUnavailable(text))

    def _ack(self, queue: str, handles: Sequence[Any]) -> Collection[Any]:
        return self._change(handles, lambda each: deletion(each["_id"], each["_rev"]))

    def _renew(self, queue: str, handles: Sequence[Any], lease_s: float) -> Collection[Any]:
        return self._change(handles, lambda each: {**each, "due_ms": after_ms(lease_s)})

    def _move(self, queue: str, handle: Any, target: str, message: QueueItem) -> bool:
        document = self._document(target, message)
        return not self._change([handle], lambda each: {**document, "_id": each["_id"], "_rev": each["_rev"]})

    def _read(self, queue: str, entries: Sequence[Entry]) -> Sequence[bytes]:
        found = self._database.get_many([each.locator.key for each in entries])
        return [from_json(each["payload"]) for each in found if each is not None]

    def _discard(self, queue: str, entries: Sequence[Entry]) -> int:
        return sum(self._database.save([deletion(*each.locator) for each in entries]))

    def _queues(self) -> Iterable[str]:
        # Each request finds the first message of the next queue in the index.
        key = ""
        while (first := next(self._find({"queue": {"$gt": key}}, 1), None)) is not None:
            key = first["queue"]
            yield unquote(key)
