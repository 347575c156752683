"""Emptying all stores of an app: ``celeriac purge --everything``."""

from __future__ import annotations

import time
from contextlib import ExitStack, closing

from celeriac._client.protocols import AppLike
from celeriac._core.model.ports import Backend, Broker, StateBackend
from celeriac._core.model.ports.transfer import Inventory, Role
from celeriac._core.monitoring.worker_registry import RENEW_S, WorkerRegistry
from celeriac.operations.migrate.stores import answering_workers, app_stores, has_scheduler, name_of

_LATE_S = 2.0
"""How late a process may be with a renewal."""


class StoreClearing:
    """The stores of an app that can be emptied. They are open until `stack` is closed."""

    def __init__(self, app: AppLike, stack: ExitStack) -> None:
        self._app = app
        stores = app_stores(app)
        self._stores: dict[Role, Broker | Backend] = {
            role: store for role, store in stores.items() if store.facts.is_movable
        }
        self.unsupported = [f"{role} ({stores[role].facts.name})" for role in stores if role not in self._stores]
        """The stores that stay as they are."""
        for store in self._stores.values():
            stack.enter_context(closing(store)).open()

    def inventories(self) -> dict[str, Inventory]:
        """Return what `clear` would delete and leave, by the name of each store."""
        found: dict[str, Inventory] = {}
        for role, store in self._stores.items():
            part = store.transfer().inventory(role)
            earlier = found.get(name_of(store), part)
            found[name_of(store)] = Inventory(
                {**part.own, **earlier.own}, sorted({*part.uncertain, *earlier.uncertain})
            )
        return {name: each._replace(uncertain=_left_by_all(name, found)) for name, each in found.items()}

    def users(self) -> set[str]:
        """Return the workers and schedulers that use the stores now. This may take some seconds."""
        broker = self._stores["broker"]
        assert isinstance(broker, Broker)
        if workers := answering_workers(self._app, broker):
            return workers

        # A copy has the records of the original's processes, so only one that is renewed counts.
        states = [store for store in self._stores.values() if isinstance(store, StateBackend)]
        before = _renewals(states)
        if before or any(map(has_scheduler, states)):
            time.sleep(max(RENEW_S, self._app.conf.seconds("beat_lease_s") or 0.0) + _LATE_S)

        users = {name for name, _ in _renewals(states) - before}
        if any(map(has_scheduler, states)):
            users.add("a scheduler")
        return users

    def clear(self) -> None:
        """Empty the stores. The broker is first, so that an interruption leaves no message without its state."""
        for role, store in self._stores.items():
            store.transfer().clear(role)


def _left_by_all(store: str, inventories: dict[str, Inventory]) -> list[str]:
    """Return what a store leaves, less what another prefix or schema of the same database deletes."""
    database = store.partition("#")[0]  # a schema follows the sign: ``postgresql://app@db:5432/shop#tasks``
    own = {name for other, each in inventories.items() if other.partition("#")[0] == database for name in each.own}
    prefixes = tuple(name.removesuffix("*") for name in own if name.endswith("*"))
    return [name for name in inventories[store].uncertain if name not in own and not name.startswith(prefixes)]


def _renewals(stores: list[StateBackend]) -> set[tuple[str, float]]:
    records = (record for store in stores for record in WorkerRegistry(store.kv).read_all())
    return {(record.name, record.seen_at) for record in records if not record.has_stopped}
