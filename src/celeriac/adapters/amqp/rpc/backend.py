"""The ``rpc://`` result backend, which sends each result over RabbitMQ to the process that sent the task.

A process has one result queue per server address, shared by all its backend objects. A *reply* is the message that
carries a result to that queue. The process receives replies through its `ResultMailbox`, which passes them to the
waiting threads. Its listener (`listener.py`) consumes the queue, and keeps the results in a cache (`cache.py`).
"""

from __future__ import annotations

import logging
import threading
import time
import weakref
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from msgspec import Struct

from celeriac._core.model.errors import BackendUnavailable
from celeriac._core.model.message import Record
from celeriac._core.model.ports import Backend, ResultWaits, ResultWatch
from celeriac._core.model.states import READY_STATES, SUCCESS
from celeriac._core.model.stores.entities import NAME_BYTES_MAX
from celeriac._core.model.stores.facts import BackendFacts
from celeriac._core.model.stores.tls import find_tls_options
from celeriac._core.model.stores.urls import mask_url, parse_url
from celeriac._core.wire.result_formats import JSON_ONLY, ResultFormats
from celeriac.adapters.amqp.client import publisher
from celeriac.adapters.amqp.client.parting import leave_messages
from celeriac.adapters.amqp.client.publisher import AmqpPublisher, Nacked, Outgoing
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.client.url import SCHEMES, AmqpAddress
from celeriac.adapters.amqp.codec import spec
from celeriac.adapters.amqp.rpc.listener import RpcResultListener
from celeriac.adapters.amqp.rpc.replies import encode_reply
from celeriac.adapters.base.errors import STORE_ERRORS, StoreMisconfigured, StoreRejected, StoreUnavailable
from celeriac.adapters.base.listener import MailboxWatch, ResultMailbox
from celeriac.adapters.base.options import parse_flag
from celeriac.adapters.base.tls import parse_tls_options

log = logging.getLogger("celeriac.amqp")

_CLUSTER_MIN = 3
"""The smallest cluster that keeps a majority when one server is down."""
_REFUSED_S = 3.0
"""How long a queue may refuse results before they are dropped. The results of all other callers wait behind them."""
_REFUSAL_RESET_S = 30.0
"""A refusal that comes this long after the previous one counts as a first refusal."""
_NOT_OF_ADDRESS = ("broker", "reply_queue_type", "result_formats")
"""The options that are not passed on to `AmqpAddress.parse`, because they are no connection settings."""


class ReplyLayout(Struct, frozen=True):
    """The server and the queue settings for replies."""

    address: AmqpAddress
    expires_s: float | None
    is_persistent: bool
    """Whether unfetched results survive a server restart."""
    is_replicated: bool = False
    """Whether the queue is a quorum queue. A classic queue lives on one server of a cluster, and while that server is
    down the queue can be neither used nor redeclared."""
    formats: ResultFormats = JSON_ONLY
    confirms: bool = True
    """False if replies use the broker's server, are transient, and the broker has ``confirm_publish=False``."""

    @staticmethod
    def of(url: str, options: Mapping[str, Any]) -> ReplyLayout:
        """Build the layout from the URL if it has a host, otherwise from ``options["broker"]``.

        Raises:
            StoreMisconfigured: The URL or an option is invalid, or the broker is not RabbitMQ.
        """
        address_options = {name: value for name, value in options.items() if name not in _NOT_OF_ADDRESS}
        broker = options.get("broker")
        confirm_option = None
        if parse_url(url).host or broker is None:
            address = AmqpAddress.parse(url, address_options)
        else:
            broker_url = broker["url"]
            first = broker_url if isinstance(broker_url, str) else broker_url[0]
            if first.partition(":")[0].lower() not in SCHEMES:
                raise StoreMisconfigured(
                    f"result_backend rpc:// sends results over the broker, but the broker {mask_url(first)!r} cannot "
                    "carry them; set result_backend to the URL of a result store"
                )
            address = AmqpAddress.parse(broker_url, broker["options"])
            confirm_option = AmqpAddress.merged_options(broker_url, broker["options"]).get("confirm_publish")
            if parse_tls_options(url, options, wanted=url.lower().startswith("amqps:")) not in (None, address.tls):
                raise StoreMisconfigured(
                    f"result_backend {mask_url(url)} connects as the broker does, so it cannot have other TLS options "
                    f"({', '.join(find_tls_options(url, options)) or 'amqps'}); set them in broker_use_ssl"
                )

        expires_s = options.get("result_expires_s")
        kind = options.get("reply_queue_type") or ("quorum" if len(address.endpoints) >= _CLUSTER_MIN else "classic")
        if kind not in ("classic", "quorum"):
            raise StoreMisconfigured(f"reply_queue_type is {kind!r}; choose 'classic' or 'quorum'")

        is_persistent = bool(options.get("result_persistent"))
        formats = options.get("result_formats", JSON_ONLY)
        confirms = is_persistent or confirm_option is None or parse_flag("confirm_publish", confirm_option)
        expires_s = float(expires_s) if expires_s else None
        return ReplyLayout(address, expires_s, is_persistent, kind == "quorum", formats, confirms)


class _Refusals(NamedTuple):
    """The monotonic times at which a queue first and last refused a result."""

    first_at: float
    last_at: float


class ReplyStore:
    """The result queue, cache and publisher that all backends with the same layout share in a process.

    It is separate from `RpcBackend` because a result must be readable through any backend object of the process, while
    each of them opens and closes independently. Obtain it from `reply_store`.
    """

    def __init__(self, layout: ReplyLayout) -> None:
        self.layout = layout
        self.mailbox = _mailbox(layout)
        self._own: AmqpPublisher | None = None
        """A publisher of this store's own, created only if no broker in this process has one for the same server."""
        self._users: set[object] = set()
        """One token for each open `RpcBackend` that uses this store."""
        self._refusals: dict[str, _Refusals] = {}
        """The queues that refuse results."""

    def open(self, user: object) -> None:
        """Register a user of the store. Connections are made on demand. Idempotent."""
        if user not in self._users:
            self.mailbox.open()
            self._users.add(user)

    def close(self, user: object) -> None:
        """Unregister a user. After the last one, close the connections and discard the queue and the cached results."""
        if user not in self._users:
            return
        self._users.discard(user)
        if not self._users:
            self.mailbox.close()
            if self._own is not None:
                self._own.close()

    def check_open(self, user: object) -> None:
        """Raise BackendUnavailable unless the user is registered."""
        if user not in self._users:
            raise BackendUnavailable("the rpc backend is closed; call open() first")

    def publish(self, items: Sequence[Outgoing], records: Sequence[Record], *, confirms: bool) -> None:
        """Publish the replies for `records`. Those for a queue that keeps refusing are dropped, so that the others go on."""
        shared = publisher.publisher_for(self.layout.address, self._own_publisher)
        if not confirms and shared.publish_unconfirmed is not None:
            shared.publish_unconfirmed(items)
            return

        try:
            shared.publish(items, plain_forms=records)
        except Nacked as exc:
            refusing = {items[at].routing_key for at in exc.nacked}
            if self._note_refusals(items, refusing) < _REFUSED_S:
                raise
            log.warning("results are dropped: %s", exc, extra={"action": "rpc_results_dropped"})
        else:
            if self._refusals:
                self._note_refusals(items, set())

    def _note_refusals(self, sent: Sequence[Outgoing], refusing: set[str]) -> float:
        """Record refusals and return for how many seconds all queues in `refusing` have been refusing.

        The earlier refusals of a queue are forgotten when it accepts one of `sent`, or after `_REFUSAL_RESET_S` without
        another.
        """
        now = time.monotonic()
        taking = {item.routing_key for item in sent} - refusing
        known = {
            name: span
            for name, span in self._refusals.items()
            if name not in taking and now - span.last_at < _REFUSAL_RESET_S
        }
        spans = {name: _Refusals(known[name].first_at if name in known else now, now) for name in refusing}
        self._refusals = known | spans
        return min((span.last_at - span.first_at for span in spans.values()), default=0.0)

    def _own_publisher(self) -> AmqpPublisher:
        if self._own is None:
            # No heartbeats, because no thread services this connection.
            self._own = AmqpPublisher(SharedAmqpConnection(self.layout.address, "celeriac-replies", 0.0))
        return self._own

    def latest(self, ids: Sequence[str]) -> list[Record | None]:
        """Return the latest record that was sent for each of `ids`, or None. Raises StoreUnavailable."""
        found = self._cached(ids)
        if all(record is not None and record.state == SUCCESS for record in found):
            return found  # a success is never replaced
        self.catch_up()
        return self._cached(ids)

    def _cached(self, ids: Sequence[str]) -> list[Record | None]:
        with self.mailbox.lock:
            cache = self.mailbox.listener.cache
            return [cache.get(task_id) for task_id in ids]

    def catch_up(self) -> None:
        """Receive all records that the server has now. Raises StoreUnavailable."""
        timeout_s = self.layout.address.timeout_s
        if not self.mailbox.catch_up(timeout_s):
            raise StoreUnavailable(f"{self.mailbox.listener.connection.peer} did not answer within {timeout_s:g} s")


def _mailbox(layout: ReplyLayout) -> ResultMailbox[RpcResultListener]:
    return ResultMailbox(
        lambda wanted, on_record: RpcResultListener(
            layout.address,
            layout.expires_s,
            wanted,
            on_record,
            is_replicated=layout.is_replicated,
            formats=layout.formats,
        )
    )


_stores: weakref.WeakValueDictionary[ReplyLayout, ReplyStore] = weakref.WeakValueDictionary()
_lock = threading.Lock()


def reply_store(layout: ReplyLayout) -> ReplyStore:
    """Return this process's store for `layout`, creating it if necessary."""
    with _lock:
        store = _stores.get(layout)
        if store is None:
            store = ReplyStore(layout)
            _stores[layout] = store
            # Also runs at exit if the program never closes the backend; otherwise its queue would remain for a day.
            weakref.finalize(store, _close_quietly, store.mailbox)
        return store


def _close_quietly(mailbox: ResultMailbox[RpcResultListener]) -> None:
    with suppress(*STORE_ERRORS):
        mailbox.close()


class RpcBackend(Backend):
    """A backend whose results are available only in the process that sent the task.

    Args:
        url: ``rpc://`` to use the broker's server, or a URL with its own host.
        options: ``broker`` (a mapping with the broker's ``url`` and ``options``), ``result_expires_s``,
            ``result_persistent`` and ``reply_queue_type``. A URL with its own host also takes the broker's transport
            options.

    Raises:
        StoreMisconfigured: The URL or an option is invalid, or the broker is not RabbitMQ.
    """

    handles_tls_options = True

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        layout = ReplyLayout.of(url, options)
        self._store = reply_store(layout)
        self._user = object()
        """Stands for this backend in the store."""
        self.waits = RpcWaits(self._store, self._user)

        self.facts = BackendFacts(
            name="rpc",
            shared=True,
            durability="none",
            expires=False,
            pushes=True,
            store_id=f"rpc+{layout.address.store_id}",
            addressed=True,
        )

    def open(self) -> None:
        """Open the backend. Connections are made on the first send or wait. Idempotent."""
        spec.require_pika()  # not in the constructor, which eager calls also run
        self._store.open(self._user)

    def close(self) -> None:
        """Close the connections and delete the queue, unless another object uses them. Idempotent.

        Waiting callers get BackendUnavailable.
        """
        self._store.close(self._user)

    def write(self, records: Sequence[Record]) -> None:
        """Send each record to its `reply_to` queue. A record without one, or whose queue is gone, is discarded."""
        self._store.check_open(self._user)
        layout = self._store.layout
        listener = self._store.mailbox.listener

        items: list[Outgoing] = []
        addressed: list[Record] = []
        confirms = layout.confirms
        for record in records:
            reply_to = record.reply_to
            if not reply_to or len(reply_to.encode("utf-8", "replace")) > NAME_BYTES_MAX:
                continue
            if reply_to == listener.queue:
                listener.declare_reply_queue()
            # Two kinds of record always need a confirm. Without one, a state that is not final could be overtaken by a
            # later state that is sent over another connection. And a record for this process's own queue might not
            # have reached that queue when this process next reads it.
            confirms |= record.state not in READY_STATES or reply_to == listener.queue
            properties, body = encode_reply(record, layout.is_persistent, layout.formats)
            items.append(Outgoing("", reply_to, properties, body, mandatory=False))
            addressed.append(record)

        if items:
            self._store.publish(items, addressed, confirms=confirms)

    def write_parting(self, records: Sequence[Record]) -> int:
        """Leave the replies for `records` in a socket, which the server reads after its alarm. Return how many fit."""
        layout = self._store.layout
        items: list[Outgoing] = []
        for record in records:
            reply_to = record.reply_to
            if reply_to and len(reply_to.encode("utf-8", "replace")) <= NAME_BYTES_MAX:
                with suppress(StoreRejected):  # one record that cannot be sent must not cost the others
                    properties, body = encode_reply(record, layout.is_persistent, layout.formats)
                    items.append(Outgoing("", reply_to, properties, body, mandatory=False))

        return leave_messages(layout.address, items) if items else 0

    def read(self, ids: Sequence[str]) -> Sequence[Record | None]:
        """Return the record that this process has received for each of `ids`, or None."""
        self._store.check_open(self._user)
        return self._store.latest(ids)

    def forget(self, ids: Sequence[str]) -> None:
        """Discard the received records of `ids`."""
        self._store.check_open(self._user)
        if not ids:
            return
        # Receive records in flight first, or they would be cached afterwards.
        self._store.catch_up()
        mailbox = self._store.mailbox
        with mailbox.lock:
            for task_id in ids:
                mailbox.listener.cache.forget(task_id)
            mailbox.listener.acknowledge()


class RpcWaits(ResultWaits):
    """Waiting on the result queue of this process.

    It does not refer to its backend: with such a cycle, the queue would outlive the last backend until a garbage collection.
    """

    def __init__(self, store: ReplyStore, user: object) -> None:
        self._store = store
        self._user = user
        self._mailbox = store.mailbox

    @property
    def address(self) -> str:
        """The name of the process's result queue, shared by its threads. A forked child gets a new one."""
        return self._mailbox.listener.queue

    def declare_reply_queue(self) -> None:
        """Make sure that the result queue exists before a message names it. Cheap if it does."""
        self._mailbox.listener.declare_reply_queue()

    def wait(self, ids: Sequence[str], wait_s: float, final: bool = False) -> Sequence[Record]:
        """Block until one of `ids` has a record. Without a wait, first receive all that the server has now."""
        self._store.check_open(self._user)
        if wait_s > 0:
            return self._mailbox.wait(ids, wait_s, final)
        found = [record for record in self._store.latest(ids) if record is not None]
        return [record for record in found if record.state in READY_STATES] if final else found

    def watch(self) -> ResultWatch:
        """Return a watch, which waits for many records over repeated calls."""
        self._store.check_open(self._user)
        return MailboxWatch(self._mailbox)
