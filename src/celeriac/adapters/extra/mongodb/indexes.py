"""Creating MongoDB's indexes, without letting them hold up a process.

An index on a collection with documents is finished only when every voting member of a replica set has built it. That
takes long on a large collection, and lasts for as long as a member is down. Some servers also refuse an index, as Azure
Cosmos DB does one with expiry. The adapters work without their indexes, so a thread waits for the builds.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import pymongo  # pyright: ignore[reportMissingImports]

_WAIT_S = 1.0
"""How long a process that connects waits for new indexes. Those of empty collections are built in this time."""
_BUILD_S = 7 * 86400.0
"""The time limit of a build. The server discards a build that exceeds it."""


class Index(NamedTuple):
    """An index that an adapter wants."""

    collection: Any
    keys: list[tuple[str, int]]
    options: Mapping[str, Any]
    """Arguments of PyMongo's ``create_index``."""

    @property
    def title(self) -> str:
        """The name for messages, such as ``celery_taskmeta(expires_at)``."""
        return f"{self.collection.name}({', '.join(field for field, _ in self.keys)})"

    def is_among(self, listed: Sequence[Mapping[str, Any]]) -> bool:
        """Return whether one of the server's descriptions of indexes has these keys."""
        return any(list(each.get("key", {}).items()) == self.keys for each in listed)


class IndexBuilder:
    """The indexes of one adapter, and the reasons for which some are missing."""

    def __init__(self) -> None:
        self._indexes: Sequence[Index] = ()
        self._errors: dict[str, str] = {}
        """By the title of an index, why it could not be created."""

    def start(self, indexes: Sequence[Index]) -> None:
        """Check that the collections can be read, and begin to build the indexes that they lack.

        Raises:
            PyMongoError: A collection cannot be read. An error of an index is never raised.
        """
        for collection in {index.collection.name: index.collection for index in indexes}.values():
            collection.find_one({"_id": ""})

        self._indexes = indexes
        self._errors = {}
        # Each has its own thread, so that one long build does not keep the others from beginning.
        threads = [threading.Thread(target=self._build, args=(index,), daemon=True) for index in indexes]
        for thread in threads:
            thread.start()

        deadline = time.monotonic() + _WAIT_S
        for thread in threads:
            thread.join(max(0.0, deadline - time.monotonic()))

    def _build(self, index: Index) -> None:
        try:
            # The list includes the builds that other processes have begun, which go on when those disconnect.
            if not index.is_among(list(index.collection.list_indexes())):
                with pymongo.timeout(_BUILD_S):
                    index.collection.create_index(index.keys, **index.options)
        except Exception as exc:  # noqa: BLE001 - `notices` reports it; the client may also have been closed
            self._errors[index.title] = str(exc).partition(", full error")[0]

    def notices(self, consequence: str) -> list[str]:
        """Return one warning for all indexes that are missing, which ends with what follows from that."""
        reasons = {index.title: reason for index in self._indexes if (reason := self._why_missing(index))}
        if not reasons:
            return []
        listed = "; ".join(f"{title}: {reason}" for title, reason in reasons.items())
        return [f"MongoDB lacks indexes ({listed}), so {consequence}"]

    def _why_missing(self, index: Index) -> str:
        """Return why an index cannot be used, or an empty string if it can, or if the server does not tell."""
        error = self._errors.get(index.title, "")
        with suppress(pymongo.errors.PyMongoError):
            # With this option, an unfinished index is described under "spec", and so has no "key".
            answer = index.collection.database.command("listIndexes", index.collection.name, includeBuildUUIDs=True)
            if index.is_among(answer["cursor"]["firstBatch"]):
                return ""
            return error or "it is still being built, which needs all voting members"
        return error
