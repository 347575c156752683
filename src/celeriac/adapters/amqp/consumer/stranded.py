"""Recovery of the deliveries that a quorum queue keeps after the worker's node has failed.

A quorum queue requeues what the active consumers of an unreachable node held, but not what its cancelled consumers held
(RabbitMQ 4.2). Those messages stay unacknowledged at least until the node is back. A busy worker often has such
deliveries (`celeriac.adapters.amqp.consumer.push`), so it publishes copies after it has reconnected.

If only the connection has failed, the server does requeue the originals. A state store lets one of the two run, so with
one the copies are always made. Without one, they are made only if the node fails a probe.
"""

from __future__ import annotations

import logging

from celeriac.adapters.amqp.client.errors import CONNECTION_FORCED, has_reply_code
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.consumer.dispatch import DeliveryDispatcher
from celeriac.adapters.amqp.consumer.republish import CopyRequest, CopyResult, Republisher
from celeriac.adapters.amqp.consumer.unacked import InboundChannel, UnackedDelivery
from celeriac.model.attempts import Cause

log = logging.getLogger("celeriac.amqp")

_COPIED = "%d tasks of a lost connection were sent again, because a quorum queue may keep them if their node has failed"


class StrandedDeliveries:
    """The publisher of copies for `UnackedTable.stranded`. For one thread at a time."""

    def __init__(self, connection: SharedAmqpConnection, dispatcher: DeliveryDispatcher, copies: Republisher) -> None:
        self._connection = connection
        self._dispatcher = dispatcher
        self._table = dispatcher.table
        self._copies = copies
        self._needs_copies: dict[int, bool] = {}
        """The decision for each epoch of the connection. It is made once, since the node may return."""

    def recover(self) -> None:
        """Copy or forget each stranded delivery. After a store error, or if its queue is full, it stays for the next call."""
        with self._table.lock:
            stranded = list(self._table.stranded.values())
        if not stranded or not self._connection.is_open:
            return
        results = [self._recover_one(held) for held in stranded]
        if CopyResult.STORED in results:
            log.warning(_COPIED, results.count(CopyResult.STORED), extra={"action": "amqp_stranded_copied"})

    def _recover_one(self, held: UnackedDelivery) -> CopyResult:
        table = self._table
        key = held.fingerprint
        result = CopyResult.REFUSED
        try:
            # It may have been redelivered to this worker during the probe.
            needs_copy = self._may_keep_deliveries(held.inbound) and key in table.stranded
            (result,) = self._copies.move([self._copy_request(held)]) if needs_copy else [CopyResult.SUPERSEDED]
        finally:
            with table.lock:
                if table.stranded.pop(key, None) is not None and result is CopyResult.REFUSED:
                    table.stranded[key] = held  # at the end, so that it does not hold up the others
        return result

    def _may_keep_deliveries(self, inbound: InboundChannel) -> bool:
        """Return whether the deliveries of a closed channel need copies."""
        channel = inbound.channel
        if channel.epoch == self._connection.epoch:
            return False  # only the channel was closed
        if channel.epoch not in self._needs_copies:
            self._needs_copies[channel.epoch] = self._dispatcher.must_claim or self._has_lost_node(inbound)
        return self._needs_copies[channel.epoch]

    def _has_lost_node(self, inbound: InboundChannel) -> bool:
        """Return whether the channel's node has failed. One that was shut down has requeued everything first."""
        error = inbound.channel.error
        if inbound.endpoint is None or (error is not None and has_reply_code(error, CONNECTION_FORCED)):
            return False
        return self._connection.cluster.is_failing(inbound.endpoint)

    def _copy_request(self, held: UnackedDelivery) -> CopyRequest:
        held.is_suspect = True
        has_backlog = held.consumer.feed.task_queue in self._table.backlogs
        return CopyRequest(held, held.proven_crashes, by_front=has_backlog, cause=Cause.REDELIVERED)
