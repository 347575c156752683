"""The answer of a scheduler to ``inspect ping``, for health checks."""

from __future__ import annotations

import threading
import time
from contextlib import closing, suppress

from celeriac._core.control.messages import (
    CONTROL_NAME,
    MalformedMessage,
    Reply,
    Request,
    control_topic,
    decode_request,
    encode_reply,
)
from celeriac._core.model.ports import Bus
from celeriac._core.runtime.throttle import LogOnce
from celeriac._settings.serializers import accepted_content
from celeriac.beat.scheduler import logger
from celeriac.beat.service import Service

_RECEIVE_S = 1.0
_TICK_AGE_MIN_S = 60.0


class PingResponder(threading.Thread):
    """A thread that answers ``ping`` for as long as the scheduler keeps ticking. It ignores all other commands."""

    def __init__(self, service: Service, node: str) -> None:
        super().__init__(name="beat-ping", daemon=True)
        self._service = service
        self._node = node
        conf = service.app.conf
        self._accept = accepted_content(conf)
        self._topic = control_topic(conf["control_exchange"] or CONTROL_NAME)
        usual_s = max(2 * service.scheduler.max_interval, _TICK_AGE_MIN_S)
        self._tick_age_max_s = conf["beat_remote_control_max_tick_age"] or usual_s
        self._report = LogOnce(lambda action, text: logger.warning("%s", text, extra={"action": action}))

    def run(self) -> None:
        """Listen until the process ends, subscribing again after errors."""
        while True:
            try:
                with closing(self._service.app._celeriac.make_broker()) as broker:
                    if broker.bus is None:
                        self._report(
                            "beat.no_control", "This broker has no remote control, so beat does not answer pings"
                        )
                        return

                    broker.open()
                    self._listen(broker.bus)
            except Exception as exc:  # noqa: BLE001 - a new connection may work, whatever the error
                self._report("beat.no_control", f"Cannot listen for pings; trying again: {exc}")
                time.sleep(_RECEIVE_S)

    def _listen(self, bus: Bus) -> None:
        with closing(bus.subscribe([self._topic])) as subscription:
            while True:
                for _, data in subscription.receive(_RECEIVE_S):
                    with suppress(MalformedMessage):  # the workers report it
                        self._answer(bus, data)

    def _is_addressed(self, request: Request) -> bool:
        try:
            return request.concerns(self._node)
        except MalformedMessage as exc:  # the workers may be able to match it, and then report nothing
            self._report("control_unreadable", f"A ping is ignored, because {exc}")
            return False

    def _answer(self, bus: Bus, data: bytes) -> None:
        request = decode_request(data, self._accept)
        is_ticking = time.monotonic() - self._service.ticked_at <= self._tick_age_max_s
        if request.command == "ping" and request.reply_to and self._is_addressed(request) and is_ticking:
            reply = Reply(request.ticket, self._node, {"ok": "pong"}, self._service.app.clock.forward())
            bus.publish_topic(request.reply_to, encode_reply(reply, request.reply_to, self._accept))
