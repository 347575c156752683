"""The MongoDB broker: ``mongodb://host/database``.

A message is a document with ``payload`` and ``priority``, as in Celery. Its other fields show its state:

- A ready message has ``queue``.
- A delayed message also has ``due_at``, and the name of its queue once more as ``home``.
- A claimed message has no ``queue``, because Celery takes any document with that field. It has ``home``, the end of the
  lease as ``due_at``, and a new id for the claim as ``claim``.

One query on ``home`` and ``due_at`` thus finds the messages whose delay or lease has ended. The handle of a claimed
message is the pair of its ``_id`` and its ``claim``.
"""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import pymongo  # pyright: ignore[reportMissingImports]
from bson import ObjectId  # pyright: ignore[reportMissingImports]

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.message import Depth
from celeriac._core.model.stores.urls import parse_url
from celeriac._core.runtime.batches import batched
from celeriac.adapters.extra.mongodb.backend import MongoBackend
from celeriac.adapters.extra.mongodb.client import (
    BULK_S,
    VALUE_BYTES_MAX,
    classify,
    connect,
    disconnect,
    hosts_of,
    journaled,
    open_collection,
    tls_arguments,
)
from celeriac.adapters.extra.mongodb.indexes import Index, IndexBuilder
from celeriac.adapters.simple.broker import SimpleBroker
from celeriac.adapters.simple.documents import document_traits
from celeriac.adapters.simple.queues import QueueItem, Received, confirming

_TRAITS = document_traits("mongodb", "power", message_bytes_max=VALUE_BYTES_MAX)
_ORDER = [("priority", 1), ("_id", 1)]
_BATCH = 1000
"""Each request has a time limit, so a large group is sent in parts."""


class MongoBroker(SimpleBroker):
    """Queues in one collection. Without a ``state_backend``, the state is kept in the same database."""

    handles_tls_options = True

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self._database = parse_url(url).path or options.get("default_database", "kombu_default")
        self._collection = options.get("messages_collection", "messages")
        self._arguments = tls_arguments(url, options)
        self._client: Any = None
        self._messages: Any = None
        self._indexes = IndexBuilder()

        namespace = ""
        if options.get("state") is None:
            settings = {"database": self._database}
            state = MongoBackend(url, {**options, "mongodb_backend_settings": settings})
            options = {**options, "state": state}
            namespace = self._collection

        store_id = f"mongodb://{hosts_of(url)}/{self._database}/{self._collection}"
        super().__init__(url, options, _TRAITS, store_id, namespace)

    def _connect(self) -> None:
        self._client = connect(self.url, self.timeout_s, self._arguments)
        try:
            self._messages = open_collection(self._client, self._database, self._collection)
            of_ready = Index(self._messages, [("queue", 1), ("due_at", 1), *_ORDER], {})
            of_later = Index(self._messages, [("home", 1), ("due_at", 1)], {"sparse": True})
            self._indexes.start([of_ready, of_later])
        except Exception:
            self._disconnect()
            raise

    def _disconnect(self) -> None:
        disconnect(self._client)

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        return classify(exc)

    def notices(self) -> Sequence[str]:
        """Return the notices to log when a worker starts."""
        return [*super().notices(), *self._indexes.notices("each poll reads all messages")]

    def _was_not_sent(self, exc: BaseException) -> bool:
        # If the driver finds no server for a retry, it raises the error of the first attempt.
        return isinstance(exc, pymongo.errors.ServerSelectionTimeoutError)

    def _send(self, queue: str, messages: list[QueueItem]) -> None:
        for some in confirming(messages, batched(messages, _BATCH)):
            try:
                journaled(self._messages).insert_many([_document(queue, each) for each in some])
            except pymongo.errors.BulkWriteError as exc:
                # The insert stops at the first document that is refused. Those before it are stored.
                if not exc.details.get("writeConcernErrors"):
                    del messages[: exc.details["nInserted"]]
                raise

    def _make_due_ready(self, queue: str) -> None:
        """Make messages ready whose delay or lease has ended."""
        # If the server has recently not answered, nobody could renew a lease. Only delays end then.
        due = _due(queue) if self._outages.leases_may_end() else _due(queue) | {"claim": None}
        self._messages.update_many(due, {"$set": {"queue": queue}, "$unset": {"home": 1, "due_at": 1, "claim": 1}})

    def _receive(self, queue: str, limit: int, lease_s: float, wait_s: float) -> Sequence[Received]:
        self._make_due_ready(queue)

        ready = {"queue": queue, "due_at": None}
        claim = ObjectId()
        while ids := [each["_id"] for each in self._messages.find(ready, {"_id": 1}, sort=_ORDER, limit=limit)]:
            change = {
                "$set": {"home": queue, "due_at": time.time() + lease_s, "claim": claim},
                "$unset": {"queue": 1},
                "$inc": {"deliveries": 1},
            }
            # If this changes nothing, another consumer has claimed them all, and the next ones are tried.
            if self._messages.update_many({"_id": {"$in": ids}, **ready}, change).modified_count:
                found = self._messages.find({"_id": {"$in": ids}, "claim": claim}, batch_size=limit + 1)
                held = {each["_id"]: each for each in found}
                return [Received((key, claim), _data(held[key]), held[key]["deliveries"]) for key in ids if key in held]
        return ()

    def _lost(self, handles: Sequence[Any]) -> Collection[Any]:
        """Return the handles whose documents are gone or no longer have their claim."""
        return set(handles) - {(each["_id"], each["claim"]) for each in self._messages.find(_held(handles), ["claim"])}

    def _ack(self, queue: str, handles: Sequence[Any]) -> Collection[Any]:
        # A deletion tells only how many documents it matched, not which. For several handles, the lost ones are
        # therefore looked up first.
        lost = self._lost(handles) if len(handles) > 1 else ()
        return lost if self._messages.delete_many(_held(handles)).deleted_count else handles

    def _renew(self, queue: str, handles: Sequence[Any], lease_s: float) -> Collection[Any]:
        done = self._messages.update_many(_held(handles), {"$set": {"due_at": time.time() + lease_s}})
        return () if done.matched_count == len(handles) else self._lost(handles)

    def _move(self, queue: str, handle: Any, target: str, message: QueueItem) -> bool:
        return not self._lost([handle]) and super()._move(queue, handle, target, message)

    def _count(self, queue: str) -> Depth:
        # Counting and listing do not call `_make_due_ready`. A tool that has just started knows nothing of a recent
        # outage, and would end the leases that workers could not renew during it.
        count = self._messages.count_documents
        later = {"home": queue, "due_at": {"$gt": time.time()}}
        ready = count({"queue": queue, "due_at": None}) + count(_due(queue))
        # A delayed document has no `claim`, and a claimed one has no `queue`.
        return Depth(queue, ready, count(later | {"claim": None}), count(later | {"queue": None}))

    def _purge(self, queue: str) -> int:
        self._make_due_ready(queue)
        with pymongo.timeout(BULK_S):
            return int(self._messages.delete_many({"queue": queue}).deleted_count)

    def _peek(self, queue: str, limit: int) -> Sequence[bytes]:
        ready = {"$or": [{"queue": queue, "due_at": None}, _due(queue)]}
        return [_data(each) for each in self._messages.find(ready, sort=_ORDER, limit=min(limit, 2**31 - 1))]

    def _queues(self) -> Iterable[str]:
        return {name for field in ("queue", "home") for name in self._messages.distinct(field) if name}


def _document(queue: str, message: QueueItem) -> dict[str, Any]:
    # Messages of one priority are delivered in the order of their ids. The driver's own ids order the messages of
    # different producers only to the second, so this id starts with the time in nanoseconds.
    seconds, nanoseconds = divmod(time.time_ns(), 10**9)
    key = ObjectId((seconds << 32 | nanoseconds).to_bytes(8, "big") + os.urandom(4))
    # A dead letter, which has no `message`, is stored as bytes. An envelope is stored as text.
    payload = message.data if message.message is None else message.data.decode()
    document = {"_id": key, "payload": payload, "queue": queue, "priority": 9 - message.level}
    return document | {"home": queue, "due_at": time.time() + message.delay_s} if message.delay_s else document


def _due(queue: str) -> dict[str, Any]:
    """Return the filter for the documents whose delay or lease has ended."""
    return {"home": queue, "due_at": {"$lte": time.time()}}


def _data(document: Mapping[str, Any]) -> bytes:
    payload = document.get("payload")
    return payload if isinstance(payload, bytes) else str(payload).encode()


def _held(handles: Sequence[Any]) -> dict[str, Any]:
    """Return the filter for the documents that are still held under these handles."""
    by_claim: dict[Any, list[Any]] = {}
    for key, claim in handles:
        by_claim.setdefault(claim, []).append(key)
    return {"$or": [{"_id": {"$in": keys}, "claim": claim} for claim, keys in by_claim.items()]}
