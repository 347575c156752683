"""A pool of reusable virtual hosts. Creating one with its delay queues takes longer than most tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import cache
from operator import itemgetter

from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.client.url import AmqpAddress
from celeriac.adapters.amqp.codec import methods, replies, spec
from celeriac.adapters.amqp.codec.fields import encode_short_string
from celeriac.adapters.amqp.consumer.keep_alive import DELAY_GROUPS
from celeriac.adapters.amqp.declare import Declarer, queue_names
from celeriac.adapters.amqp.delays import TIERS, tier_declarations
from celeriac.adapters.base.errors import StoreMisconfigured, StoreRejected, StoreUnavailable
from support.servers.rabbit import PATIENT, Rabbit, RabbitError, Vhost

_POOL_SIZE_MAX = 8
_DELAY_PREFIX = "celery_delayed"
_DECLARE_TIMEOUT_S = 120.0


class Vhosts:
    """The pool of virtual hosts on one server."""

    def __init__(self, server: Rabbit) -> None:
        self._server = server
        self._empty: list[tuple[Vhost, bool]] = []

    @contextmanager
    def lent(self, has_delays: bool = False) -> Iterator[Vhost]:
        """Lend an empty virtual host. With `has_delays`, it may have the delay queues of an earlier test."""
        vhost = self.take(has_delays)
        try:
            yield vhost
        finally:
            self.give_back(vhost)

    def take(self, has_delays: bool) -> Vhost:
        """Take a virtual host from the pool, or create one. Return it with `give_back`."""
        fit = [entry for entry in self._empty if entry[1] <= has_delays]
        if not fit:
            return self._server.make_vhost()
        best = max(fit, key=itemgetter(1))
        self._empty.remove(best)
        return best[0]

    def give_back(self, vhost: Vhost) -> None:
        """Disconnect a virtual host's clients, then empty it for reuse or delete it."""
        has_delays = _cleared(vhost) if len(self._empty) < _POOL_SIZE_MAX else None
        if has_delays is None:
            vhost.drop()
        else:
            self._empty.append((vhost, has_delays))

    def drop(self) -> None:
        """Delete all virtual hosts in the pool."""
        while self._empty:
            self._empty.pop()[0].drop()


@cache
def vhosts_of(server: Rabbit) -> Vhosts:
    """Return this process's pool for a server."""
    return Vhosts(server)


def declare_delays(vhost: Vhost) -> None:
    """Create the queues for delays of up to three days. A send would do without them if a busy server is slow."""
    declarations = [declaration for levels in TIERS[:2] for declaration in tier_declarations(levels, "quorum")]
    address = AmqpAddress.parse(vhost.url(), PATIENT | {"timeout_s": _DECLARE_TIMEOUT_S})
    with closing(SharedAmqpConnection(address, "declares the delay queues")) as link:
        declarer = Declarer(link)
        if declarer.is_missing(queue_names(declarations)[-1]):
            declarer.declare_all(declarations)
            declarer.flush()


def _exchange_delete(channel: int, name: str) -> tuple[bytes, replies.Kind]:
    """Return the request exchange.delete, which the adapter never sends, and the kind of its reply."""
    return methods.method_frame(
        channel, 40, 20, b"\0\0" + encode_short_string("exchange", name) + b"\0"
    ), spec.Exchange.DeleteOk


def _cleared(vhost: Vhost) -> bool | None:
    """Empty a virtual host. Return whether it still has delay queues, or None if it cannot be reused."""
    try:
        vhost.disconnect()
        queues = vhost.server.http("GET", f"queues/{vhost.quoted}?columns=name,arguments")
        exchanges = [name for name in vhost.names("exchanges") if not name.startswith("amq.")]
        delays = [queue["name"] for queue in queues if any(queue["name"] in group for group in DELAY_GROUPS)]
        # Purge from the highest level down, as messages move, so that one that moves meanwhile is purged too.
        delays.sort(key=lambda name: (len(name), name), reverse=True)
        kinds = {queue["arguments"].get("x-queue-type") for queue in queues if queue["name"] in delays}
        has_partial_group = any(0 < len(group.intersection(delays)) < len(group) for group in map(set, DELAY_GROUPS))
        if has_partial_group or kinds - {"quorum"}:
            return None
        with closing(SharedAmqpConnection(AmqpAddress.parse(vhost.url(), PATIENT), "clears a virtual host")) as link:
            channel = link.open_channel(lambda _: None)
            # A leftover delayed message would reach a later test's queue of the same name.
            requests = [(methods.queue_purge(channel.number, name), spec.Queue.PurgeOk) for name in delays]
            requests += [
                (methods.queue_delete(channel.number, queue["name"]), spec.Queue.DeleteOk)
                for queue in queues
                if queue["name"] not in delays
            ]
            requests += [
                _exchange_delete(channel.number, name)
                for name in exchanges
                if not (delays and name.startswith(_DELAY_PREFIX))
            ]
            if requests:
                channel.calls(requests)
    except (RabbitError, StoreUnavailable, StoreRejected, StoreMisconfigured):
        return None
    return bool(delays)
