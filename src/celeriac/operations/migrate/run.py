"""One move from a source store to a destination: its checks, its marks, and the order in which it copies.

During a move, a task is in both stores, and a message may arrive in the destination before all that it needs. So no
worker or scheduler may use either store until the copy is whole, and none may use the source afterwards. The command may
also be killed at any point and run again, so it keeps how far it has come in the stores themselves:

- A mark keeps workers and schedulers from using a store. That of the source also keeps senders away.
- The *move record* is the destination's lasting note of a move from this source, and says whether the move is complete.

| The move | Source | Destination | What `StoreMove.run` does |
|---|---|---|---|
| Not begun | No mark | No mark and no record | It writes the marks and the record, and copies everything. |
| Begun | Marked | Marked, with an incomplete record | It copies the items that have no receipt (`copying.py`). |
| Complete | Marked | No mark, and a complete record | It copies what has been sent to the source since, while workers may run. |

A move becomes complete at the end of a run that leaves nothing missing and no conflict. The command takes these steps:

1. `require_unused` refuses the move while a worker or a scheduler is running.
2. `recover_claims` returns the messages of dead workers to their queues, so that they are copied too.
3. `survey` counts what is missing or in conflict, for the operator to confirm.
4. `run` marks the stores, copies, and completes the move.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from itertools import islice

from msgspec.structs import replace

from celeriac._client.protocols import AppLike
from celeriac._core.control.move_marks import MOVE_PREFIX, MoveMark, read_mark, write_mark
from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.ids import new_id
from celeriac._core.model.ports import Backend, Broker, StateBackend
from celeriac._core.model.ports.transfer import Role, StoredKey
from celeriac._core.monitoring.worker_registry import LOST_S, WorkerRegistry
from celeriac._settings.addresses import worker_lease_s
from celeriac.operations.migrate import contents
from celeriac.operations.migrate.copying import Tally, copy_missing, differences
from celeriac.operations.migrate.handover import hand_over_state
from celeriac.operations.migrate.stores import Stores, answering_workers, app_stores, has_scheduler, name_of

_REPEAT_DAYS = 7
"""How long a move can be repeated. Its receipts last a day longer."""
_COMPARED_CALLS_MAX = 100_000
_PROBE_KEEP_S = 600.0
_SWEEP_EACH_S = 0.2
_LEASES_AWAITED = 3


class MoveRefused(CeleriacError):
    """A move cannot begin or go on. The message says what to do."""


@dataclass
class Survey:
    """What the source has and the destination has not received, by kind."""

    missing: defaultdict[str, Tally] = field(default_factory=lambda: defaultdict(Tally))
    conflicts: defaultdict[str, Tally] = field(default_factory=lambda: defaultdict(Tally))
    """The destination has something else under the same name."""
    unsupported: defaultdict[str, Tally] = field(default_factory=lambda: defaultdict(Tally))
    """The destination cannot hold these."""


class StoreMove:
    """A move of everything at one URL to another, or its continuation. The stores are open until `stack` is closed.

    Raises:
        MoveRefused: Another move involves one of the stores.
    """

    def __init__(self, app: AppLike, source: str, destination: str, stack: ExitStack) -> None:
        self._app = app
        self.source = Stores(app.conf, source, stack, must_exist=True)
        self.destination = Stores(app.conf, destination, stack, must_exist=False)
        if _are_same(self.source, self.destination):
            raise ValueError("source and destination are the same; give another store, or rename a queue with -Q")
        if self.source.broker is not None and self.destination.broker is None:
            raise MoveRefused(f"{self.destination.name} cannot be a broker; use SQLite, Redis, PostgreSQL or MySQL")

        # A marked source means that this move continues an earlier one, whose id is part of the keys of its receipts.
        # Marks are written to all stores at a URL, so it is enough to read the first.
        found = read_mark(self.source.transfers[0])
        self._mark = found or MoveMark(new_id(), self.source.name, self.destination.name, time.time())
        self._record_key = f"{MOVE_PREFIX}from:{self._mark.source[-300:]}"
        record = read_mark(self.destination.transfers[0], self._record_key)
        self._check_marks(record)

        self._rejections: dict[str, str] = {}
        """Why the destination has rejected items in `run`, by the keys of their receipts."""
        self._has_begun = record is not None
        self.is_complete = record is not None and record.is_complete
        """Whether workers may use the destination. A further run copies what has been sent to the source since."""

    def _check_marks(self, record: MoveMark | None) -> None:
        """Raise MoveRefused unless this move is new, or continues the one that has marked the stores.

        `record` is the destination's record of a move from this source, or None if it has none.

        | Refused if | Reason |
        |---|---|
        | The source is the destination of an incomplete move. | It has only a part of the data. |
        | The source was moved to another destination. | Its tasks would run in both. |
        | The destination has a mark or a record of another move, or is a source. | It has tasks that would run again. |
        | The move began over `_REPEAT_DAYS` ago. | Its receipts expire, so tasks would be copied twice. |
        """
        mark = self._mark
        name = self.destination.name
        # With a record, the destination is the right one even if its URL is now spelled differently.
        is_for_other_destination = record is None and mark.destination != name
        if not mark.is_on_source or is_for_other_destination:
            raise MoveRefused(mark.refusal())

        for other in filter(None, (record, read_mark(self.destination.transfers[0]))):
            if other.id != mark.id or other.is_on_source:
                raise MoveRefused(
                    f"{name} has the data of an earlier move, from {other.source} to {other.destination}, whose "
                    "tasks would run again; choose an empty destination"
                )

        if time.time() - mark.started_at > _REPEAT_DAYS * 86400:
            raise MoveRefused(
                f"this move began over {_REPEAT_DAYS} days ago, and {name} no longer knows what it has received; "
                "use `celeriac queues` to see what the source holds"
            )

    def _kinds(self) -> Iterator[contents.Kind]:
        """Yield the kinds in the order of copying, in which a message follows everything that it needs."""
        source = self.source
        destination = self.destination

        # Keys are copied from result store to result store, and from state store to state store. If these two are one
        # store in the source, the later pair replaces the earlier one, so that its keys go only to the destination's
        # state store.
        pairs = ((source.backends[0], destination.backends[0]), (source.state, destination.state))
        for old, new in {name_of(old): (old, new) for old, new in pairs}.values():
            yield contents.key_kind(old, new, are_blobs=False, is_in_use=self.is_complete)
            yield contents.sorted_kind(old, new)

        # The first of the `backends` is the result store. The blobs are in the last, which may be the same.
        yield contents.key_kind(source.backends[-1], destination.backends[-1], are_blobs=True, is_in_use=False)
        yield from contents.result_kinds(source.backends[0], destination.backends[0], self._app.conf)

        if source.archive is not None and destination.archive is not None:
            yield contents.archive_kind(source.archive, destination.archive)
        if source.broker is not None and destination.broker is not None:
            yield from contents.broker_kinds(source.broker, destination.broker, is_in_use=self.is_complete)

    def stores_elsewhere(self) -> dict[Role, Broker | Backend]:
        """Return the app's stores that this move does not involve, by role. Empty if it involves none of them."""
        involved = self.source.names | self.destination.names
        stores = app_stores(self._app)
        others: dict[Role, Broker | Backend] = {
            role: store for role, store in stores.items() if name_of(store) not in involved
        }
        return others if len(others) < len(stores) else {}

    def require_unused(self) -> None:
        """Raise MoveRefused if a worker or scheduler uses the source, or the destination of an incomplete move."""
        users: set[str] = set()
        must_be_unused = [self.source] if self.is_complete else [self.source, self.destination]
        for stores in must_be_unused:
            users.update(*map(_users_of, stores.backends))
            if stores.broker is not None and not users:
                users.update(answering_workers(self._app, stores.broker))  # Celery's workers keep no record

        # Workers keep their records in the app's state store, which may be at neither URL.
        state = self.stores_elsewhere().get("state store")
        if isinstance(state, StateBackend) and not self.is_complete:
            with closing(state):
                state.open()
                users.update(_users_of(state))

        if users:
            raise MoveRefused(
                f"the stores are in use by {', '.join(sorted(users))}; stop all workers and schedulers first. "
                f"One that was killed counts for {LOST_S:.0f} more seconds"
            )

    def recover_claims(self) -> None:
        """Return the messages of dead workers to the source's queues. Raises MoveRefused if some stay claimed."""
        broker = self.source.broker
        if broker is None or broker.admin is None:
            return

        deadline = time.monotonic() + _LEASES_AWAITED * worker_lease_s(self._app.conf)
        while True:
            requeued = broker.sweep()
            queues = [depth.queue for depth in broker.admin.depth() if depth.claimed]
            if not queues:
                return

            if not requeued and time.monotonic() > deadline:
                raise MoveRefused(
                    f"a worker still holds tasks of {', '.join(queues)}; stop it. Those of a Celery worker that was "
                    "killed return after its visibility_timeout"
                )
            time.sleep(_SWEEP_EACH_S)

    def survey(self) -> Survey:
        """Compare the stores, without changing them."""
        survey = Survey()
        for kind in self._kinds():
            tallies = survey.unsupported if kind.write is None else survey.missing
            for missing, conflicts in differences(kind, self._mark.id):
                for key, item in missing.items():
                    if reason := item.obstacle or self._rejections.get(key):
                        survey.unsupported[kind.noun].add(f"{item.name} ({reason})")
                    else:
                        tallies[kind.noun].add(item.name)
                for item in conflicts:
                    survey.conflicts[kind.noun].add(item.name)

        # Messages have no keys that could conflict, so before the first copy they are compared by task and id.
        if not self._has_begun:
            present = set(islice(_calls_in(self.destination), _COMPARED_CALLS_MAX))
            compared = _calls_in(self.source) if present else ()
            for name in compared:
                if name in present:
                    survey.conflicts["waiting tasks"].add(name)
        return survey

    def run(self, on_copied: Callable[[str, int], object]) -> Survey:
        """Mark the stores and copy. The move is complete if nothing conflicts and the source has not changed meanwhile.

        Args:
            on_copied: Called after each batch, with the noun of its kind and its size.

        Returns:
            What has not been copied.
        """
        self._begin()
        for kind in self._kinds():
            for count in copy_missing(kind, self._mark.id, self._rejections):
                on_copied(kind.noun, count)

        # A worker or a scheduler may have been starting when the marks were written, and so have missed them.
        self.require_unused()
        left = self.survey()

        # Workers may use the destination only once nothing is left to copy. If the source has changed during the copy,
        # a late message may have been copied without its state.
        if self.is_complete or not (left.missing or left.conflicts):
            self._complete()
        return left

    def _begin(self) -> None:
        """Close the source, and also the destination unless workers may already use it."""
        write_mark(self.source.transfers, self._mark)
        if not self.is_complete:
            record = replace(self._mark, is_on_source=False)
            write_mark(self.destination.transfers, record)
            write_mark(self.destination.transfers[:1], record, self._record_key)
        self._has_begun = True

        if self.source.broker is not None:
            self.source.broker.transfer().sort_messages()

    def _complete(self) -> None:
        """Let workers use the destination. Its mark is removed last, so that an interruption leaves it closed."""
        self._hand_over_state()
        record = replace(self._mark, is_on_source=False, is_complete=True)
        write_mark(self.destination.transfers[:1], record, self._record_key)
        write_mark(self.destination.transfers, None)
        self.is_complete = True

    def _hand_over_state(self) -> None:
        """Let the new broker take over what a state store keeps for the old one, if that store is not a part of it."""
        if self.source.broker is None:
            return
        urls = (self.source.broker_url, self.destination.broker_url)
        hand_over_state(self._app.conf, *urls, is_whole=True)
        # The state store may have been moved to the same destination, which the settings do not say yet.
        hand_over_state(self._app.conf, *urls, is_whole=True, make_store=self.destination.make_state)


def _are_same(source: Stores, destination: Stores) -> bool:
    """Return whether a key written to one appears in the other. Addresses cannot tell, as a host has several names."""
    key = f"{MOVE_PREFIX}probe:{new_id()}"
    for store in destination.transfers:
        store.write_keys([StoredKey(key, b"1", _PROBE_KEEP_S)])
    return any(store.read_keys([key])[0] for store in source.transfers)


def _calls_in(stores: Stores) -> Iterator[str]:
    if stores.broker is not None:
        yield from (contents.call_name(each.message) for each in stores.broker.transfer().messages())


def _users_of(store: StateBackend) -> set[str]:
    since_at = time.time() - LOST_S
    users = {record.name for record in WorkerRegistry(store.kv).read_all() if record.is_alive(since_at)}
    # A store that cannot list its keys cannot show a scheduler. Such a store is not itself being moved, and any task
    # that its scheduler sends to the source is reported as left over.
    with suppress(NotImplementedError):
        if has_scheduler(store):
            users.add("a scheduler")
    return users


def unmark(app: AppLike, url: str) -> MoveMark | None:
    """Let workers use a store that a move has marked, and return that mark."""
    with ExitStack() as stack:
        stores = Stores(app.conf, url, stack, must_exist=True)
        mark = read_mark(stores.transfers[0])
        write_mark(stores.transfers, None)
        return mark
