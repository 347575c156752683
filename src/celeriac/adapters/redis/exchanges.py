"""Emulation of exchanges on Redis. As in Celery, the producer pushes a copy to every bound queue.

Each exchange has a set of bindings in Redis, which says which queues receive its messages with a certain routing key.
Both Celery and Celeriac use these sets.

Celery sends broadcasts over a pub/sub channel, where its workers and clients can miss each other. Celeriac gives every
worker its own broadcast queue, as on RabbitMQ. That queue is bound with the empty routing key, which distinguishes it
from the queues of Celery workers, and with the default routing key, which Celery clients use.

A broadcast queue has to disappear with its worker. It is therefore listed with an expiry time in the sorted set
``replies``, which serves the same purpose for the reply lists of remote control. The worker renews that time. When it
has passed, the janitor deletes the queue.
"""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from celeriac._core.model.message import Message
from celeriac._core.model.ports import Topology
from celeriac._core.model.stores.entities import Entities, Exchange, Queue
from celeriac._core.wire.bindings import StoredBinding, decode_binding, encode_binding
from celeriac._core.wire.envelope import encode_envelope
from celeriac.adapters.base.errors import STORE_ERRORS, StoreMisconfigured, StoreRejected
from celeriac.adapters.redis.bus import RedisBus
from celeriac.adapters.redis.client.scripts import script
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.diagnostics import log_refused_write
from celeriac.adapters.redis.keys import BINDINGS_TTL_MS, RedisKeys, escape_glob

_FULL_SCAN_S = 600.0
_SCAN_COUNT = 1000
# The exchanges for remote control and events. The queues bound to them are not task queues.
_CONTROL_EXCHANGES = (b"celery.pidbox", b"celeryev")


def scan_bindings(shared: SharedRedisConnection, keys: RedisKeys, scan_s: float) -> list[tuple[str, str, str]]:
    """Return (queue, exchange, routing key) for the bindings of task queues that a SCAN finds in `scan_s` seconds."""
    found: set[tuple[str, str, str]] = set()
    begin = keys.binding("")
    until = time.monotonic() + scan_s

    for names in shared.scan(f"{escape_glob(begin)}*", _SCAN_COUNT, "TYPE", "set"):
        wanted = [name for name in names if not name.endswith(_CONTROL_EXCHANGES)]
        replies = shared.call_many([("SMEMBERS", name) for name in wanted])
        for name, members in zip(wanted, replies, strict=True):
            exchange = name.decode("utf-8", "replace").removeprefix(begin)
            for member in members:
                parts = member.decode("utf-8", "replace").split(keys.sep)
                found.add((parts[-1], exchange, parts[0]))

        if time.monotonic() > until:
            break
    return sorted(found)


class RedisBindings:
    """A cache of bindings that reads each exchange once. Create a new one for each operation."""

    def __init__(self, shared: SharedRedisConnection, keys: RedisKeys) -> None:
        self._shared = shared
        self._keys = keys
        self._bound: dict[str, list[StoredBinding]] = {}

    def of(self, exchange: str) -> list[StoredBinding]:
        """Return all bindings of an exchange."""
        bound = self._bound.get(exchange)
        if bound is None:
            members = self._shared.call("SMEMBERS", self._keys.binding(exchange))
            read = (decode_binding(member, self._keys.sep) for member in members)
            bound = [each for each in read if each is not None]
            self._bound[exchange] = bound
        return bound

    def queues_of(self, exchange: str, key: str) -> list[str]:
        """Return the queues that receive a message with this routing key from a direct or topic exchange."""
        return sorted({each.queue for each in self.of(exchange) if each.matches(key)}) if exchange else [key]


_RENEW_EACH_S = 30.0
"""Interval at which a worker renews its broadcast queues. This also restores them if the server has lost them."""
_FOR_EVER_S = 1e9
_FANOUT = "fanout"
_TRANSIENT_MAX = 1000


class FanOut(NamedTuple):
    """The routed messages, one per queue, and the broadcasts to send to Celery workers once these are stored."""

    messages: Sequence[Message]
    broadcasts: Sequence[tuple[str, bytes]] = ()
    """Pairs of channel and envelope."""


class RedisExchanges(Topology):
    """The queues and exchanges of one app. Thread-safe.

    Args:
        entities: Returns the queues and exchanges of the current settings.
    """

    lists_bindings = True

    def __init__(
        self, shared: SharedRedisConnection, keys: RedisKeys, bus: RedisBus, entities: Callable[[], Entities]
    ) -> None:
        self._shared = shared
        self._keys = keys
        self._entities = entities
        self._bus = bus
        self._declared: set[str] = set()
        self._generation = -1
        """The connection's `generation` for which `_declared` holds. After a reconnect, bindings are stored again."""
        self._own: dict[str, Queue] = {}
        """The broadcast queues of this process, and the named queues on fanout exchanges that it consumes."""
        self._transient: set[str] = set()
        """The broadcast queues of any worker that this process has met. See `is_transient`."""
        self._renew_at = 0.0

    # ---------------------------------------------------------------- publishing

    def fan_out(self, messages: Sequence[Message]) -> FanOut:
        """Replace each message that is addressed to an exchange with one copy per receiving queue.

        Raises:
            StoreUnavailable: The bindings could not be read.
            StoreRejected: A message has no receiver.
        """
        if not any(message.exchange for message in messages):
            return FanOut(messages)

        found: list[Message] = []
        broadcasts: list[tuple[str, bytes]] = []
        for message in messages:
            if not message.exchange:
                found.append(message)
                continue

            queues, keys = self._receivers(message.exchange, message.routing_key)
            encoded = self._encode_broadcasts(message, keys)
            if queues:
                broadcasts += encoded
            elif not sum(self._bus.publish_channel(*broadcast) or 0 for broadcast in encoded):
                raise StoreRejected(
                    f"exchange {message.exchange!r} has no queue for routing_key={message.routing_key!r}: start a worker that "
                    "consumes from a bound queue, or declare one in task_queues"
                )

            found += [replace(message, queue=queue) for queue in queues]
        return FanOut(found, broadcasts)

    def send_broadcasts(self, broadcasts: Iterable[tuple[str, bytes]]) -> None:
        """Publish broadcasts to the Celery workers that are connected now. Best effort: errors are ignored."""
        for broadcast in broadcasts:
            with suppress(*STORE_ERRORS):
                self._bus.publish_channel(*broadcast)

    def is_transient(self, queue: str) -> bool:
        """Return whether the queue belongs to a single worker and expires with it, so that it must not be declared."""
        return queue in self._transient

    def _receivers(self, exchange: str, key: str) -> tuple[list[str], set[str]]:
        """Return the receiving queues and, for a broadcast, the routing keys on which Celery workers listen."""
        entity = self._entities().exchange(exchange)
        kind = None if entity is None else entity.type
        if kind == "headers":
            raise StoreRejected(f"exchange {exchange!r} has the type headers, which only RabbitMQ supports; use topic")

        self._declare(exchange)
        keys = self._keys
        bound = RedisBindings(self._shared, keys).of(exchange)

        # Celeriac's workers bind their broadcast queues with the empty key. If one of those is alive, the exchange
        # counts as a fanout, even if the settings do not say so.
        own = [each.queue for each in bound if not each.key and not each.is_topic]
        found = set(self._live_queues(exchange, own)) if own else set[str]()
        others: set[str] = set()
        if found or kind == _FANOUT:
            others = {each.key for each in bound if each.key}
            if len(self._transient) > _TRANSIENT_MAX:
                self._transient = set(self._own)
            self._transient |= found
        else:
            found = {each.queue for each in bound if each.matches(key)}

        return sorted(queue for queue in found if not keys.is_reserved(queue)), others

    def _live_queues(self, exchange: str, queues: Sequence[str]) -> list[str]:
        """Return the queues whose worker was seen recently. Others, including unread Celery queues, would grow forever."""
        scores = self._shared.call("ZMSCORE", self._keys.replies, *[self._entry(exchange, queue) for queue in queues])
        return [queue for queue, score in zip(queues, scores, strict=True) if score is not None]

    def _encode_broadcasts(self, message: Message, keys: Iterable[str]) -> list[tuple[str, bytes]]:
        """Return channel and envelope for the Celery workers that listen on these routing keys."""
        by_channel = {self._bus.channel_of(f"{message.exchange}/{key}"): key for key in sorted(keys)}
        return [
            (channel, encode_envelope(replace(message, routing_key=key), tag=secrets.token_hex(16)))
            for channel, key in by_channel.items()
        ]

    def _declare(self, exchange: str) -> None:
        """Store the configured bindings of an exchange, once per connection."""
        if self._generation != self._shared.generation:
            self._generation = self._shared.generation
            self._declared = set()
        if exchange not in self._declared:
            self._write(
                entry
                for kind, key, queue in self._entities().bound_to(exchange)
                if not queue.is_broadcast
                for entry in self._bind(kind, key, queue.name)
            )
            self._declared.add(exchange)

    # ---------------------------------------------------------------- consuming

    def check_queue(self, queue: str) -> None:
        """Check that a queue can be consumed from, and bind it to its exchanges."""
        try:
            self._check_lists(queue)
            self._serve(queue)
        except StoreMisconfigured as exc:
            # A permission error on this queue must not stop the worker from consuming the others.
            raise StoreRejected(str(exc)) from exc

    def _check_lists(self, queue: str) -> None:
        """Raise `StoreRejected` if the queue name is reserved or one of its keys is not a list."""
        self._keys.check(queue)
        lists = self._keys.lists_of(queue)
        for key, kind in zip(lists, self._shared.call_many([("TYPE", key) for key in lists]), strict=True):
            if kind not in {b"list", b"none"}:
                raise StoreRejected(
                    f"queue={queue[:80]!r}: the key {key[-80:]!r} on the Redis server is not a list ({kind.decode()}); "
                    "another program may be using it; use a different queue name or global_keyprefix"
                )

    def _serve(self, name: str) -> None:
        """Bind a queue to its exchanges, so that it receives their messages.

        Raises a store error. If the server only refuses the bindings of a named (non-broadcast) queue, that is logged
        instead.
        """
        queue = self.queue_declaration(name)
        if queue.is_broadcast:
            self._own[queue.name] = queue
            self._transient.add(queue.name)
            self._renew(queue)
        else:
            self._write(c for exchange, key, _ in queue.all_bindings for c in self._bind(exchange, key, queue.name))
            if any(exchange.type == _FANOUT for exchange, _, _ in queue.all_bindings):
                # A fanout exchange copies its messages only to the queues that `_renew` has registered. That is done
                # here, by a Celeriac worker that consumes the queue, and not by senders. If only Celery's workers
                # consumed it, they would read the channel and never empty the list.
                self._write(command[1:] for command in self._keys.declaration(queue.name))
                self._own[queue.name] = queue
                self._renew(queue)

    def queue_declaration(self, queue: str) -> Queue:
        """Return the configured declaration of a queue, or the default one if the settings do not name it."""
        return self._entities().queue(queue)

    def bind_queue(self, queue: str, exchange: Exchange, routing_key: str) -> None:
        """Add a binding to a queue."""
        self._check_lists(queue)
        self._entities().bind(queue, exchange, routing_key)
        self._serve(queue)
        if self._shared.address.replicas:  # `_serve` does not wait, so that a worker can start without them
            entries = self._bind(exchange, routing_key, queue)
            self._shared.write([self._keys.even_when_full("SADD", key, member) for key, member in entries])

    def list_bindings(self) -> list[tuple[str, str, str]]:
        """Return (queue, exchange, routing key) for each binding of a task queue, sorted. Scans all keys."""
        return scan_bindings(self._shared, self._keys, _FULL_SCAN_S)

    def renew(self) -> None:
        """Renew this worker's broadcast queues if the interval has passed. Raises a store error."""
        if self._own and time.monotonic() >= self._renew_at:
            self._renew_at = time.monotonic() + _RENEW_EACH_S
            for queue in list(self._own.values()):
                self._renew(queue)

    def _renew(self, queue: Queue) -> None:
        keys = self._keys
        life_s = queue.expires or _FOR_EVER_S
        for exchange, _, _ in queue.all_bindings:
            if not queue.is_broadcast and exchange.type != _FANOUT:
                continue
            script_keys = (keys.binding(exchange.name), keys.replies, keys.binding_deadlines)
            for key in ("", self._entities().default_routing_key):
                member = encode_binding(key, queue.name, keys.sep)
                entry = self._entry(exchange.name, queue.name, key)
                self._shared.eval(
                    script("bind_reply_queue"), script_keys, (member, entry, life_s, exchange.name, BINDINGS_TTL_MS)
                )

    # ---------------------------------------------------------------- internals

    def _entry(self, exchange: str, queue: str, key: str = "") -> str:
        """Return the member of the ``replies`` set that lists the keys for the janitor to delete on expiry."""
        keys = self._keys
        member = encode_binding(key, queue, keys.sep)
        return json.dumps([keys.prefix + queue, keys.binding(exchange), member, queue])

    def _bind(self, exchange: Exchange, key: str, queue: str) -> list[tuple[str, str]]:
        """Return the key and member of each set entry that stores a binding."""
        keys = self._keys
        member = encode_binding(key, queue, keys.sep, is_topic=exchange.type == "topic")
        return [(keys.binding(exchange.name), member), (keys.binding_permanent(exchange.name), member)]

    def _write(self, entries: Iterable[tuple[str, str]]) -> None:
        """Store bindings. A refusal is only logged, so that work that needs no bindings continues."""
        asked = list(entries)
        commands = [self._keys.even_when_full("SADD", key, member) for key, member in asked]
        for (key, _), reply in zip(asked, self._shared.run(commands) if asked else (), strict=True):
            log_refused_write(self._shared.conn, key, reply)
