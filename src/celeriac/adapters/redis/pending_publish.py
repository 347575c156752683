"""Publishing to Redis from an event loop.

A `MessageWriter` plans the request, judges its replies and recovers from their loss, as for any other send. Only the
wait in between differs. The request uses the shared connection, but a writer of its own: that has its own marker, which
the requests of other threads do not overwrite.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from celeriac._core.model.message import Message
from celeriac._core.model.ports.publishing import PendingPublish, PublishState
from celeriac._core.model.runs.shield import shielded
from celeriac.adapters.base.errors import StoreUnavailable
from celeriac.adapters.redis.client.open_exchange import OpenExchange
from celeriac.adapters.redis.sends import PendingSend, StoreRequest
from celeriac.adapters.redis.writer import MessageWriter, RequestPlan


class _Planned(NamedTuple):
    request: StoreRequest
    plan: RequestPlan
    exchange: OpenExchange


class RedisPendingPublish(PendingPublish):
    """See `PendingPublish`.

    Args:
        encode: Returns the send of messages, or raises BrokerRejected.
        wake: See `Broker.prepare_publish`.
    """

    def __init__(
        self,
        writer: MessageWriter,
        encode: Callable[[Sequence[Message]], PendingSend],
        messages: Sequence[Message],
        wake: Callable[[], None],
    ) -> None:
        self._writer = writer
        self._encode = encode
        self._messages = messages
        self._wake = wake
        self._planned: _Planned | None = None

    @shielded
    def advance(self) -> PublishState:
        """See `PendingPublish.advance`."""
        if self._planned is None:
            self._planned = self._plan()
            if self._planned is None:
                return PublishState.NEEDS_THREAD

        request, plan, exchange = self._planned
        writer = self._writer
        if not writer.shared.advance(exchange):
            return PublishState.NEEDS_THREAD
        if not exchange.is_over:
            return PublishState.WAITING
        if writer.needs_further_request(plan, exchange.replies):
            return PublishState.NEEDS_THREAD
        writer.judge(request, plan, exchange.replies)
        return PublishState.STORED

    def _plan(self) -> _Planned | None:
        """Return None if it takes more than one request, or if a message cannot be encoded."""
        writer = self._writer
        try:
            send = self._encode(self._messages)
            if send.needs_script and writer.needs_declaration(send):
                return None
            request = writer.new_request(send)
            plan = writer.plan(request)
            return _Planned(request, plan, OpenExchange(plan.commands, plan.data, request.first_attempt_s, self._wake))
        except Exception:  # noqa: BLE001 - `finish` meets the same error, and raises it
            return None

    def fileno(self) -> int:
        """See `PendingPublish.fileno`."""
        assert self._planned is not None
        return self._planned.exchange.descriptor

    def finish(self) -> None:
        """See `PendingPublish.finish`."""
        writer = self._writer
        if self._planned is None:
            writer.queue.complete(self._encode(self._messages))
            return

        request, plan, exchange = self._planned
        try:
            writer.judge(request, plan, writer.shared.finish(exchange))
        except StoreUnavailable as exc:
            writer.recover(request, exc, exchange.client_id)
