"""Connection establishment, with failover between the servers of a cluster."""

from __future__ import annotations

import time
from typing import NamedTuple

from celeriac.stores.amqp_address import AmqpAddress, Endpoint
from celeriac.stores.amqp_errors import connection_error
from celeriac.stores.amqp_handshake import ClientIdentity, HandshakeResult, perform_handshake
from celeriac.stores.amqp_socket import AmqpSocket
from celeriac.stores.faults import StoreUnavailable
from celeriac.wire.amqp.frames import FrameParser

_SHARE_MIN_S = 0.05


class OpenedConnection(NamedTuple):
    """A connection to one server that has completed its handshake."""

    endpoint: Endpoint
    sock: AmqpSocket
    parser: FrameParser
    handshake: HandshakeResult


def connect(address: AmqpAddress, last: Endpoint | None, identity: ClientIdentity, deadline: float) -> OpenedConnection:
    """Connect to the first server that is reachable and completes the handshake.

    Args:
        address: The servers and connection settings.
        last: The server of the previous connection, or None.
        identity: The connection name and requested heartbeat.
        deadline: The monotonic time limit for all attempts together.

    Raises:
        StoreUnavailable: No server could be reached in time.
        StoreMisconfigured: A server rejected the settings. The others are not tried.
    """
    tls = address.tls.context() if address.tls is not None else None
    order = address.order(last)
    failed = connection_error(f"{order[0].peer} could not be reached in time", maybe_done=False)
    for index, endpoint in enumerate(order):
        left_s = deadline - time.monotonic()
        if left_s <= 0:
            break
        # With several servers, one dead host must not use up the whole timeout.
        share_s = left_s if index + 1 == len(order) else max(left_s / 2, _SHARE_MIN_S)
        until = time.monotonic() + share_s
        parser = FrameParser()
        try:
            sock = AmqpSocket((endpoint.host, endpoint.port), share_s, tls, address.server_hostname)
            try:
                handshake = perform_handshake(sock, parser, address, endpoint, identity, until)
            except BaseException:
                sock.close()
                raise
        except StoreUnavailable as exc:
            failed = exc
        else:
            return OpenedConnection(endpoint, sock, parser, handshake)
    raise failed
