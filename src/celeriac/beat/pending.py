"""The tables of schedules as the caller's transaction sees them, for the broker ``django://``.

A program may change a periodic task inside ``atomic()``, and the change must then take effect only with the commit.
It cannot simply be written in that transaction. The store keeps the rows of many entries under one key, so the
scheduler would have to wait for the commit before it could write any of those rows.

Instead, a change is applied twice. At the call, it is applied in memory to the rows as the transaction sees them, which
validates it and gives the caller its answer. After the commit, it is applied again, to the stored rows. Until the
commit, only the caller's own reads show it. After the commit, other reads and changes wait until it is stored.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Generic, TypeVar

from msgspec import Struct

from celeriac._client.protocols import AppLike
from celeriac._core.model.ports import AtomicKvStore, PendingChange, PendingChanges
from celeriac.beat.store import BucketTable, ScheduleStore, entry_name_of

_Row = TypeVar("_Row")


class _RowUpdate(Struct, Generic[_Row], eq=False):
    """All that a transaction does to one row. It is written at once, so a scheduler never sees a state in between."""

    app: AppLike
    table: BucketTable[_Row]
    """The stored table."""
    name: str
    changes: tuple[Callable[[str, _Row | None], _Row | None], ...]
    """The functions that were given to `BucketTable.update`, in order."""
    row: _Row | None
    """The result of those functions for the row that the caller saw, or None if they remove the row."""

    def __call__(self) -> None:
        self.app._celeriac.producer.await_committed_changes()  # on SQLite, the transaction itself could not wait
        self.table.update([self.name], self._change)

    def _change(self, name: str, row: _Row | None) -> _Row | None:
        for change in self.changes:
            row = change(name, row)
        return row


class _TransactionalTable(BucketTable[_Row]):
    """A table whose `update` waits for the commit of the caller's transaction, if there is one."""

    def __init__(self, app: AppLike, kv: Callable[[], AtomicKvStore], prefix: str, row: type[_Row]) -> None:
        super().__init__(kv, prefix, row)
        self._app = app
        self._stored = BucketTable(kv, prefix, row)

    def read(self, names: Iterable[str] | None = None) -> dict[str, _Row]:
        """Return the rows as `BucketTable.read` does, with the changes of the caller's transaction."""
        self._app._celeriac.producer.await_committed_changes()
        rows = self._stored.read(names)
        pending = self._app._celeriac.producer.pending_changes()
        if pending is None:
            return rows

        for name, update in self._updates_in(pending).items():
            if update.row is None:
                rows.pop(name, None)
            else:
                rows[name] = update.row
        return rows

    def update(self, names: Iterable[str], change: Callable[[str, _Row | None], _Row | None]) -> None:
        """Do as `BucketTable.update`. In a transaction, `change` is called now, and again after the commit."""
        pending = self._app._celeriac.producer.pending_changes()
        if pending is None:
            self._app._celeriac.producer.await_committed_changes()
            self._stored.update(names, change)
            return

        names = list(names)
        rows = self.read(names)
        earlier_updates = self._updates_in(pending)
        for name in names:
            earlier_changes = earlier_updates[name].changes if name in earlier_updates else ()
            row = change(name, rows.get(name))
            update = _RowUpdate(self._app, self._stored, name, (*earlier_changes, change), row)
            entry_name = entry_name_of(name)
            # `update` includes the earlier changes of this row. The equal `key` keeps those from being made twice.
            pending.add(PendingChange(f"the change of the periodic task {entry_name!r}", update, key=(self, name)))

    def _updates_in(self, pending: PendingChanges) -> dict[str, _RowUpdate[_Row]]:
        """Return the latest update of each row of this table."""
        actions = (change.apply for change in pending.surviving())
        return {each.name: each for each in actions if isinstance(each, _RowUpdate) and each.table is self._stored}


class TransactionalScheduleStore(ScheduleStore):
    """A `ScheduleStore` whose changes follow the caller's transaction."""

    def make_table(self, prefix: str, row: type[_Row]) -> BucketTable[_Row]:
        """Return a table whose changes wait for the commit."""
        return _TransactionalTable(self.app, self.kv, prefix, row)

    def announce_change(self) -> None:
        """Make the schedulers read the entries again. In a transaction, that happens once, after its changes."""
        pending = self.app._celeriac.producer.pending_changes()
        if pending is None:
            super().announce_change()
        else:
            pending.add(PendingChange("telling the schedulers of a change", super().announce_change, key=self))
