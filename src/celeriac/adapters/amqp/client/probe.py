"""A test of whether one server of a RabbitMQ cluster is in contact with the majority of the servers.

A server in the minority accepts connections, sends heartbeats and answers for existing queues as usual. What it cannot
do is confirm a message for a quorum queue, so the probe publishes one. It has a connection of its own, because a
resource alarm blocks every connection that publishes.
"""

from __future__ import annotations

import enum
import time

from celeriac.adapters.amqp.client.credentials import renewal_time
from celeriac.adapters.amqp.client.errors import error_from_reply
from celeriac.adapters.amqp.client.handshake import ClientIdentity, OpenedConnection, connect_to
from celeriac.adapters.amqp.client.url import AmqpAddress, Endpoint
from celeriac.adapters.amqp.codec import methods, replies, spec
from celeriac.adapters.amqp.codec.errors import ProtocolError
from celeriac.adapters.amqp.codec.frames import BasicReturn, Event, Method, PublisherConfirm
from celeriac.adapters.amqp.codec.properties import Properties, encode_properties
from celeriac.adapters.amqp.codec.publishing import publish_frames
from celeriac.adapters.base.errors import StoreUnavailable

PROBE_QUEUE = "celeriac.probe"
_ARGUMENTS = {
    "x-queue-type": "quorum",
    # A replica on every server, so that the majority of this queue is that of the cluster.
    "x-quorum-initial-group-size": 99,
    "x-message-ttl": 1000,
    # These override a policy, which would send expired probes to the user's dead-letter exchange.
    "x-dead-letter-exchange": "",
    "x-dead-letter-routing-key": f"{PROBE_QUEUE}.discarded",
    "x-dead-letter-strategy": "at-most-once",
}
_CHANNEL = 1
_IDENTITY = ClientIdentity("celeriac-probe", heartbeat_s=0.0)


class Health(enum.Enum):
    """The outcome of a probe."""

    SERVING = enum.auto()
    FAILING = enum.auto()
    BLOCKED = enum.auto()
    """A resource alarm, which applies to all servers, prevents the test."""


class ServerProbe:
    """The probe of one server. It stays connected unless a check fails. Not thread-safe."""

    def __init__(self, address: AmqpAddress, endpoint: Endpoint) -> None:
        self._address = address
        self._endpoint = endpoint
        self._opened: OpenedConnection | None = None
        self._renewal_at = 0.0
        """The Unix time at which to reconnect, so that the credential provider supplies a new password or token."""
        self._is_blocked = False

    def check(self) -> Health:
        """Publish a message and wait for its confirm, within the address's timeouts.

        Raises:
            StoreRejected: The server refuses the probe queue.
            StoreMisconfigured: The user may not log in, or may not use the probe queue.
        """
        if self._address.credentials is not None and time.time() >= self._renewal_at:
            self.close()

        health = Health.FAILING
        try:
            opened = self._opened or self._connect()
            # The server reads nothing from a blocked connection, so the previous message is still unconfirmed. In that
            # case no other is sent, and the check waits for the confirm of that message.
            if not self._is_blocked:
                self._publish(opened)
            health = self._await_confirm(opened)
        except (StoreUnavailable, ProtocolError, EOFError, OSError):
            pass  # each of these means that the server does not serve
        finally:
            if health is Health.FAILING:
                self.close()
        return health

    def close(self) -> None:
        """Close the connection without waiting for the server. Idempotent."""
        opened = self._opened
        self._opened = None
        self._is_blocked = False
        if opened is None:
            return
        try:
            opened.sock.write(methods.connection_close(), 0.0)
        except (EOFError, OSError):
            pass  # saying goodbye only spares the server a warning in its log
        finally:
            opened.sock.close()

    def _connect(self) -> OpenedConnection:
        opened = connect_to(self._address, self._endpoint, _IDENTITY, self._address.connect_timeout_s)
        self._opened = opened
        self._renewal_at = renewal_time(opened.handshake.login.password)
        setup = (
            methods.channel_open(_CHANNEL),
            methods.confirm_select(_CHANNEL),
            methods.queue_declare(_CHANNEL, PROBE_QUEUE, durable=True, arguments=_ARGUMENTS),
        )
        opened.sock.write(b"".join(setup), self._address.timeout_s)
        return opened

    def _publish(self, opened: OpenedConnection) -> None:
        properties = encode_properties(Properties(delivery_mode=2))
        frame_max = opened.handshake.frame_max
        frames = publish_frames(_CHANNEL, "", PROBE_QUEUE, properties, b"", frame_max=frame_max, mandatory=True)
        opened.sock.write(frames, self._address.timeout_s)

    def _await_confirm(self, opened: OpenedConnection) -> Health:
        deadline = time.monotonic() + self._address.timeout_s
        while (left_s := deadline - time.monotonic()) > 0:
            data = opened.sock.read(left_s)
            events = opened.parser.feed(data) if data else ()
            # Every event is processed, because one behind the confirm may announce the start or end of an alarm.
            outcomes = [self._outcome_of(event) for event in events]
            for outcome in outcomes:
                if outcome is not None:
                    return outcome
        return Health.BLOCKED if self._is_blocked else Health.FAILING

    def _outcome_of(self, event: Event) -> Health | None:
        if isinstance(event, PublisherConfirm):
            return Health.SERVING if event.ok else Health.FAILING
        if isinstance(event, BasicReturn):
            # The queue was deleted. The next connection declares it again.
            return Health.FAILING
        if isinstance(event, Method):
            reply = replies.read_method(event)
            if isinstance(reply, (spec.Connection.Close, spec.Channel.Close)):
                raise error_from_reply(reply.reply_code or 0, replies.as_text(reply.reply_text), self._endpoint.peer)
            if isinstance(reply, (spec.Connection.Blocked, spec.Connection.Unblocked)):
                self._is_blocked = isinstance(reply, spec.Connection.Blocked)
        return None
