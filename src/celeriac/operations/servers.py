"""The broker and the stores themselves: `app.operations.servers`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from pathlib import Path

from msgspec import Struct

from celeriac.control.move_marks import refuse_marked
from celeriac.model.errors import ImproperlyConfigured
from celeriac.model.facts import BackendFacts, BrokerFacts
from celeriac.model.ports import Backend, Broker
from celeriac.operations.connections import Connections
from celeriac.settings.adapters import broker_url, database_file


class SchemaChange(Struct, frozen=True):
    """The statements that bring the tables in one SQL database up to date."""

    database: str
    statements: Sequence[str]
    """Empty if the tables were up to date."""


class ServerOperations:
    """The broker and the stores themselves."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections

    def broker_facts(self) -> BrokerFacts:
        """Return what the broker can do. Does not connect."""
        return self._connections.make_broker().facts

    def backend_facts(self) -> BackendFacts | None:
        """Return what the result store can do, or None if results are disabled. Does not connect."""
        return self._connections.app.result_consumer.facts()

    def keeps_failures(self) -> bool:
        """Return whether the broker can keep failed tasks for a retry. Does not connect."""
        return self._connections.make_broker().failures is not None

    def can_administer(self) -> bool:
        """Return whether the broker supports the operations on queues and dead letters. Does not connect."""
        return self._connections.make_broker().admin is not None

    def missing_database(self) -> str | None:
        """Return the path of the broker's SQLite file if it does not exist yet. Any other operation would create it.

        A missing parent directory gives None, so that the broker reports the error.
        """
        conf = self._connections.app.conf
        file = database_file(broker_url(conf), conf.resolve_path())
        return None if file is None or Path(file).exists() or not Path(file).parent.is_dir() else file

    def check_broker(self) -> Sequence[str]:
        """Connect to the broker, and return the warnings that a starting worker would log about it."""
        refuse_marked(self._connections.broker())
        return self._connections.broker().notices()

    def check_backend(self) -> Sequence[str]:
        """Connect to the result store and read from it, and return the warnings that a starting worker would log."""
        backend = self._connections.app.make_backend()
        if backend is None:
            return ()
        with closing(backend):
            backend.open()
            backend.read(["doctor"])
            refuse_marked(backend)
            return backend.notices()

    def migrate_schema(self, *, upgrade: bool = False, dry_run: bool = False) -> Sequence[SchemaChange]:
        """Create the missing tables of the broker, the result store and the state store in SQL databases.

        Args:
            upgrade: Also upgrade the tables of an older release.
            dry_run: Only return the statements.

        Returns:
            One entry for each database. Empty if the app uses no SQL database.
        """
        by_database: dict[str, list[str]] = defaultdict(list)
        for store in self._stores():
            statements = store.migrate_schema(may_upgrade=upgrade, is_dry_run=dry_run)
            if statements is not None:
                by_database[store.facts.store_id] += statements
        return [SchemaChange(database, list(dict.fromkeys(found))) for database, found in by_database.items()]

    def _stores(self) -> Iterator[Broker | Backend]:
        app = self._connections.app
        yield self._connections.make_broker()
        if (backend := app.make_backend()) is not None:
            yield backend
        with suppress(ImproperlyConfigured):  # an app need not have one
            yield app.make_state_store("schema")
