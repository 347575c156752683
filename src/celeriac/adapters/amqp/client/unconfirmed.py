"""Publishing without confirms, for senders that have set ``confirm_publish=False``."""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from contextlib import suppress
from importlib import import_module
from math import inf

from celeriac._core.model.runs.shield import shielded
from celeriac._core.system.fork import after_fork_each
from celeriac.adapters.amqp.client.channel import AmqpChannel, ChannelEnded, ChannelEvent
from celeriac.adapters.amqp.client.publisher import AmqpPublisher, Outgoing, describe_destination
from celeriac.adapters.amqp.codec.frames import BasicReturn
from celeriac.adapters.amqp.codec.publishing import publish_frames
from celeriac.adapters.base.errors import STORE_ERRORS, StoreUnavailable

log = logging.getLogger("celeriac.amqp")

_POLL_S = 0.02
"""How often a busy sender looks for an alarm, a returned message or the end of the connection."""
_LOST = "tasks or results that were sent with confirm_publish=False may be lost: %s"


class UnconfirmedPublisher:
    """Writes messages to a channel of its own on the connection of `publisher`. Thread-safe.

    To publish, call `ready_channel` and pass its result to `write`. Without confirms, the server reports a missing
    queue or exchange only later, so that raises no error. It is logged, and sets `was_refused`.
    """

    def __init__(self, publisher: AmqpPublisher) -> None:
        self._publisher = publisher
        publisher.publish_unconfirmed = self._publish
        self._connection = publisher.connection
        self.was_refused = False
        """Whether the server has returned a message or closed the channel, as for a missing queue or exchange.

        The caller resets this when it declares its queues and exchanges again. Until then, no other refusal is logged.
        """
        self._reset_state()
        _publishers.add(self)

    def _reset_state(self) -> None:
        self._opening = self._connection.new_lock()
        self._channel: AmqpChannel | None = None
        self._polled_at = -inf
        self._has_exit_handler = False

    def ready_channel(self) -> AmqpChannel:
        """Return an open channel that no alarm is known to block. Raises StoreUnavailable, StoreMisconfigured."""
        now = time.monotonic()
        channel = self._channel
        if channel is not None and channel.is_open and now - self._polled_at < _POLL_S:
            return channel
        with suppress(StoreUnavailable):  # nothing has been sent, so a new connection will do
            self._connection.poll_events()
        bound_s = self._connection.timeouts.reply_timeout_s(now)
        self._publisher.await_unblocked(now + bound_s, began=False)
        self._polled_at = now
        return self._opening.run(bound_s, self._open_channel, bound_s)

    def _open_channel(self, timeout_s: float) -> AmqpChannel:
        if self._channel is None or not self._channel.is_open:
            self._channel = self._connection.open_channel(self._on_event, timeout_s)
            self._flush_at_exit()
        return self._channel

    def write(self, channel: AmqpChannel, items: Sequence[Outgoing]) -> None:
        """Write messages to the socket. Raises StoreUnavailable, with `maybe_sent` set if some may have left."""
        frame_max = self._connection.frame_max
        frames = [
            publish_frames(
                channel.number, one.exchange, one.routing_key, one.properties, one.body, frame_max, one.mandatory
            )
            for one in items
        ]

        try:
            channel.send(b"".join(frames))
        except STORE_ERRORS as exc:
            if not isinstance(exc, StoreUnavailable):
                raise StoreUnavailable(f"another message closed the channel: {exc}") from exc
            exc.maybe_sent = exc.maybe_done
            raise

    @shielded
    def _publish(self, items: Sequence[Outgoing]) -> None:
        self._publisher.probe_before(items)
        self.write(self.ready_channel(), items)

    def flush(self) -> None:
        """Wait until the server has read all messages, which it may drop if the socket closes first. Never raises."""
        channel = self._channel
        if channel is None or not channel.is_open:
            return
        try:
            channel.sync()
        except STORE_ERRORS as exc:
            if isinstance(exc, StoreUnavailable):  # any other error is a refusal, which `_on_event` has already logged
                log.warning(_LOST, exc, extra={"action": "amqp_unconfirmed_lost"})

    def _flush_at_exit(self) -> None:
        if not self._has_exit_handler:
            self._has_exit_handler = True
            # Unlike `atexit`, this also runs in the children of a worker and of `multiprocessing`.
            import_module("multiprocessing.util").Finalize(None, self.flush, exitpriority=-1)

    def _on_event(self, event: ChannelEvent) -> None:
        if type(event) is BasicReturn:
            reason = f"{self._connection.peer} has no queue for {describe_destination(event)}"
        elif type(event) is ChannelEnded and not isinstance(event.error, StoreUnavailable):
            reason = str(event.error)
        else:
            return
        if not self.was_refused:
            self.was_refused = True
            log.warning(_LOST, reason, extra={"action": "amqp_unconfirmed_lost"})


_publishers = after_fork_each(UnconfirmedPublisher._reset_state)  # noqa: SLF001 - our own class
