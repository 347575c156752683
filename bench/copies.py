"""Filling a store with copies of what a worker has written for one task, which is much faster than running as many.

A copy differs from its model in its ids and its times. It is written through the ports, so this works on every store.
"""

from __future__ import annotations

import re

import msgspec
from msgspec.structs import replace

from celeriac._core.model.message import Bury, Message, Record, Settlement
from celeriac._core.runtime.batches import batched
from celeriac._features.durable.journals.index import index_key
from celeriac._features.durable.journals.store import StoredJournal, journal_key

BATCH_SIZE = 1000
KEEP_S = 86400
_UUID = re.compile(rb"([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{4})([0-9a-f]{8})")


def renumbered(data, number):
    """Change the last eight digits of each UUID: ``…-0000000000f0`` becomes ``…-0000000000f3`` in copy 3."""
    return _UUID.sub(lambda found: b"%s%08x" % (found[1], int(found[2], 16) ^ number), data)


def copy_of(value, kind, number):
    return msgspec.msgpack.decode(renumbered(msgspec.msgpack.encode(value), number), type=kind)


class Copier:
    """Writes copies of one task, whose result and journal it reads first. The copies are numbered from 1."""

    def __init__(self, app, task_id):
        self._app = app
        self._id = task_id
        self._broker = app._celeriac.producer.broker()
        self._results = app._celeriac.result_consumer.backend()
        self._state = app._celeriac.state_store.backend("copies")
        self._keys = app._celeriac.state_store.open("copies")

        (self._record,) = self._results.read([task_id])
        (self._journal,) = self._keys.get_many([journal_key(task_id)])

    def add_waiting(self, queue, numbers):
        """Copy a suspended durable task with its timer and its entry in the index. The copies have begun before it."""
        model = StoredJournal(self._app, self._id)
        model.read()
        (entry,) = self._state.sorted.read_sorted([index_key(model)])
        timers = [view.message for view in self._broker.admin.peek(queue, BATCH_SIZE, "delayed")]
        timer = max((each for each in timers if each.id == self._id), key=lambda each: each.eta_at)

        for batch in batched(numbers, BATCH_SIZE):
            keys = [index_key(stored) for stored in self._add_journals(batch)]
            self._state.sorted.write_sorted({key: renumbered(entry, n) for key, n in zip(keys, batch, strict=True)})
            self._add_results(batch)
            self._broker.publish([copy_of(timer, Message, number) for number in batch])

    def add_failed(self, numbers):
        """Copy a failed task with its kept failure. The copies are then the latest failures."""
        (letter,) = self._broker.failures.find([self._id])
        verdict = Bury(letter.reason, error=letter.error, failed=True, message=letter.message)

        for batch in batched(numbers, BATCH_SIZE):
            if self._journal is not None:
                self._add_journals(batch)
            self._add_results(batch)
            self._broker.settle([Settlement(None, copy_of(verdict, Bury, number)) for number in batch])

    def _add_journals(self, numbers):
        copies = []
        for number in numbers:
            stored = StoredJournal(self._app, copy_of(self._id, str, number))
            stored.adopt(renumbered(self._journal, number))
            stored.journal = replace(stored.journal, started_at=stored.journal.started_at - number / 1000)
            copies.append(stored)

        entries = [(journal_key(each.task_id), msgspec.msgpack.encode(each.journal)) for each in copies]
        self._keys.set_many(entries, KEEP_S)
        return copies

    def _add_results(self, numbers):
        if self._record is not None:
            self._results.write([copy_of(self._record, Record, number) for number in numbers])
