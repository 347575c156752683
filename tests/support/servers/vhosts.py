"""Virtual hosts that tests use one after the other: to make one, and all that delays messages in it, takes the server
longer than most tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import cache
from operator import itemgetter

from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.client.url import AmqpAddress
from celeriac.adapters.amqp.codec import methods, replies
from celeriac.adapters.amqp.codec.fields import encode_short_string
from celeriac.adapters.amqp.declare import Declarer, queue_names
from celeriac.adapters.amqp.delays import LEVELS, level_declarations
from celeriac.adapters.base.errors import StoreMisconfigured, StoreRejected, StoreUnavailable
from support.servers.rabbit import PATIENT, Rabbit, RabbitError, Vhost

_KEPT_MAX = 8
_DELAYS = "celery_delayed"
_DECLARING_S = 120.0


class Vhosts:
    """Those of one server."""

    def __init__(self, server: Rabbit) -> None:
        self._server = server
        self._empty: list[tuple[Vhost, bool]] = []

    @contextmanager
    def lent(self, has_delays: bool = False) -> Iterator[Vhost]:
        """One for a while, in which there is nothing; or, if wished, nothing but what delays messages, if that was
        needed before."""
        vhost = self.take(has_delays)
        try:
            yield vhost
        finally:
            self.give_back(vhost)

    def take(self, has_delays: bool) -> Vhost:
        """One that `give_back` gets."""
        fit = [each for each in self._empty if each[1] <= has_delays]
        if not fit:
            return self._server.make_vhost()
        best = max(fit, key=itemgetter(1))
        self._empty.remove(best)
        return best[0]

    def give_back(self, vhost: Vhost) -> None:
        """Nobody needs it any more; whoever is connected is not from now on."""
        has_delays = _cleared(vhost) if len(self._empty) < _KEPT_MAX else None
        if has_delays is None:
            vhost.drop()
        else:
            self._empty.append((vhost, has_delays))

    def drop(self) -> None:
        """Leave none behind."""
        while self._empty:
            self._empty.pop()[0].drop()


@cache
def vhosts_of(server: Rabbit) -> Vhosts:
    """Those that tests of this process share."""
    return Vhosts(server)


def declare_delays(vhost: Vhost) -> None:
    """Create the delay queues. A send would do without them if a busy server is slow to create them."""
    declarations = level_declarations("quorum")
    address = AmqpAddress.parse(vhost.url(), PATIENT | {"timeout_s": _DECLARING_S})
    with closing(SharedAmqpConnection(address, "declares the delay queues")) as link:
        declarer = Declarer(link)
        if declarer.is_missing(queue_names(declarations)[-1]):
            declarer.declare_all(declarations)
            declarer.flush()


def _exchange_delete(channel: int, name: str) -> tuple[bytes, replies.Kind]:
    """Return the request exchange.delete, which the adapter never sends, and the kind of its reply."""
    return methods.method_frame(channel, 40, 20, b"\0\0" + encode_short_string("exchange", name) + b"\0"), (40, 21)


def _cleared(vhost: Vhost) -> bool | None:
    """Forget its queues and exchanges; whether what delays messages is there still, and None if it is not as good as
    new."""
    try:
        vhost.disconnect()
        queues = vhost.server.http("GET", f"queues/{vhost.quoted}?columns=name,arguments")
        exchanges = [each for each in vhost.names("exchanges") if not each.startswith("amq.")]
        delays = [each["name"] for each in queues if each["name"].startswith(_DELAYS)]
        # From above, as messages pass them: what leaves one before its turn is found in the next.
        delays.sort(key=lambda name: (len(name), name), reverse=True)
        kinds = {each["arguments"].get("x-queue-type") for each in queues if each["name"] in delays}
        if len(delays) not in (0, LEVELS) or kinds - {"quorum"}:
            return None
        with closing(SharedAmqpConnection(AmqpAddress.parse(vhost.url(), PATIENT), "clears a virtual host")) as link:
            channel = link.open_channel(lambda _: None)
            # What waits there would come to the queue of the next test that has its name.
            asks = [(methods.queue_purge(channel.number, name), replies.QUEUE_PURGE_OK) for name in delays]
            asks += [
                (methods.queue_delete(channel.number, each["name"]), replies.QUEUE_DELETE_OK)
                for each in queues
                if each["name"] not in delays
            ]
            asks += [_exchange_delete(channel.number, name) for name in exchanges if not name.startswith(_DELAYS)]
            if asks:
                channel.calls(asks)
    except (RabbitError, StoreUnavailable, StoreRejected, StoreMisconfigured):
        return None
    return bool(delays)
