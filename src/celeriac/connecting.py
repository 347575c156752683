"""Connections by hand, with the names that programs for Celery use.

A process keeps open what it needs, and its threads share that, so sending needs none of this. It is for checks of health
(``with app.connection_for_read() as connection: connection.ensure_connection(max_retries=1)``), and so that code which
asks for a connection or producer to send with goes on to work.
"""

# An app and its tasks know each other's types; at run time the imports go one way.
# pyright: reportImportCycles=false

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, ClassVar, cast

from celeriac.model.errors import BrokerUnavailable
from celeriac.model.instead import MissingAttributeHints
from celeriac.model.urls import mask_url
from celeriac.stores_of import broker_url, make_broker

if TYPE_CHECKING:
    from celeriac.app import Celeriac
    from celeriac.model.ports import Broker

_RETRIES_MAX = 100
"""So often a broker that is away is tried where nobody says: no program waits for ever."""


class Connection(MissingAttributeHints):
    """A connection to the broker of its own, made when it is asked for. As a context manager it is closed at the end.

    :param broker: a new, closed one
    :param uri: its address, without a password
    """

    instead: ClassVar[Mapping[str, str]] = dict.fromkeys(
        ("default_channel", "channel", "SimpleQueue", "Producer", "Consumer", "publish"),
        "it has no channels; `celeriac queues --json` counts what waits, and app.send_task() sends",
    )

    def __init__(self, broker: Broker, uri: str) -> None:
        self._broker = broker
        self._uri = uri
        self.connected = False

    def connect(self) -> Connection:
        """Connect. Raises BrokerUnavailable, within the connection timeout, and BrokerMisconfigured."""
        if not self.connected:
            self._broker.open()
            self.connected = True
        return self

    def ensure_connection(
        self,
        errback: Callable[[BaseException, float], object] | None = None,
        max_retries: int | None = None,
        interval_start: float = 2,
        interval_step: float = 2,
        interval_max: float = 30,
        callback: Callable[[], object] | None = None,
        reraise_as_library_errors: bool = True,
        timeout: float | None = None,
    ) -> Connection:
        """`connect`, again and again while the broker is away: at most `max_retries` times more (100 if nothing is said) and
        for about `timeout` seconds. `errback` is told of each failure and of the pause that follows."""
        pause_s, end = interval_start, None if timeout is None else time.monotonic() + timeout
        for left in range(max_retries or _RETRIES_MAX, -1, -1):
            try:
                return self.connect()
            except BrokerUnavailable as exc:
                if not left or (end is not None and time.monotonic() + pause_s > end):
                    raise
                if errback is not None:
                    errback(exc, pause_s)
                if callback is not None:
                    callback()
            time.sleep(pause_s)
            pause_s = min(pause_s + interval_step, interval_max)
        raise AssertionError("the last try returns or raises")

    def as_uri(self, include_password: bool = False) -> str:
        """The address; its password is never shown."""
        return self._uri

    def release(self) -> None:
        """Close it; `connect` opens it again."""
        if self.connected:
            self.connected = False
            self._broker.close()

    close = release

    def __enter__(self) -> Connection:  # noqa: PYI034 - typing has Self from 3.11 only
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.release()

    def __repr__(self) -> str:
        return f"<Connection: {self._uri}>"


class ConnectionPool:
    """`app.pool`. It has no limit, so nobody waits; a connection that is only handed to a call is never opened."""

    def __init__(self, connect: Callable[[], Connection]) -> None:
        self._connect = connect

    def acquire(self, block: bool = False, timeout: float | None = None) -> Connection:
        """A connection, for ``with`` or to be released."""
        return self._connect()

    def release(self, connection: Connection) -> None:
        """Give it back, which closes it."""
        connection.release()


class Connects:
    """An app as the owner of connections."""

    @property
    def pool(self) -> ConnectionPool:
        """For ``with app.pool.acquire(block=True) as connection:``."""
        return ConnectionPool(self.connection_for_write)

    producer_pool = pool

    def connection_for_read(self, url: str | None = None, heartbeat: float | None = None) -> Connection:
        """A connection to where workers take tasks from, or to another address."""
        return self._connection(url, for_writing=False)

    def connection_for_write(self, url: str | None = None, heartbeat: float | None = None) -> Connection:
        """A connection to where tasks are sent, or to another address."""
        return self._connection(url, for_writing=True)

    connection = connection_for_write
    broker_connection = connection_for_write

    @contextmanager
    def connection_or_acquire(self, connection: Any = None, pool: bool = True) -> Iterator[Any]:
        """The given connection, or one for the time of the block."""
        if connection is not None:
            yield connection
        else:
            with self.connection_for_write() as made:
                yield made

    @contextmanager
    def producer_or_acquire(self, producer: Any = None) -> Iterator[Any]:
        """Something to hand to ``apply_async(producer=...)``, which takes it and needs none: all sends of a process share a
        connection. To send many as one, see `Celeriac.batch`."""
        yield cast("Celeriac", self).sender if producer is None else producer

    default_connection = connection_or_acquire
    default_producer = producer_or_acquire

    def _connection(self, url: str | None, *, for_writing: bool) -> Connection:
        conf = cast("Celeriac", self).conf
        address = broker_url(conf, for_writing) if url is None else url
        return Connection(make_broker(conf, for_writing, url), mask_url(address))
