"""The HTTP server of a worker (``--http-port``): ``/healthz``, ``/readyz`` and ``/metrics``.

Health probes request ``/healthz`` or ``/readyz``, and a *scrape* is a request to ``/metrics``. ``/healthz`` fails if
the node has stalled, for example if a slot is free and messages are waiting, but none has arrived for some time.

The server runs on threads of the node, where no task runs. Requests read only memory, so that an unresponsive broker
cannot delay a probe and requests cannot load the broker. One thread, the *sampler*, regularly asks the broker whether
messages are waiting. It counts the messages in the queues only for a scrape.
"""

from __future__ import annotations

import logging
import socket
import socketserver
import sys
import threading
import time
from collections.abc import Callable, Collection, Sequence
from http.server import BaseHTTPRequestHandler
from typing import TYPE_CHECKING, Any, TypeVar

from celeriac._core.logs.errors import log_server_error
from celeriac._core.model.advice.extras import install_command
from celeriac._core.model.errors import BackendError, BrokerUnavailable, ImproperlyConfigured
from celeriac._core.model.message import CountLimits, Depth
from celeriac._core.model.ports import Broker
from celeriac._core.monitoring.counts import QueueCounter, QueueCounts, ReadyAge
from celeriac._core.monitoring.depths import DepthCache
from celeriac._core.monitoring.oldest_calls import TaskAge
from celeriac._core.runtime.throttle import LogOnce
from celeriac.worker.config import ProbeOptions
from celeriac.worker.health import ConsumerStatus, NodeStatus, StallDetector, why_unable_to_serve

if TYPE_CHECKING:
    from celeriac.worker.observers.metrics import WorkerMetrics

log = logging.getLogger("celeriac.worker")

T = TypeVar("T")

_SAMPLE_MAX_S = 5.0
_IDLE_INTERVALS = 2
"""The intervals between two samples while the worker waits on empty queues. It then notices an outage by itself."""
_SAMPLES_PER_STALL = 6
_COUNT_WAIT_S = 2.0
"""How long a scrape waits for new counts before it gets the previous ones."""
_CLIENT_TIMEOUT_S = 10.0
_STOP_POLL_S = 0.2
_TEXT = "text/plain; charset=utf-8"


class ProbeServer:
    """The server. It listens from construction until `close`, so that it answers while the node waits for its broker.

    Raises:
        ImproperlyConfigured: The address cannot be bound.
    """

    def __init__(self, options: ProbeOptions, tasks: Collection[str]) -> None:
        self.metrics = _make_metrics(tasks)
        """None if prometheus-client is not installed."""
        self._interval_s = min(_SAMPLE_MAX_S, options.stall_s / _SAMPLES_PER_STALL)
        self._detector = StallDetector(options.stall_s)

        self._status: Callable[[], NodeStatus | None] = lambda: None
        self._queues: Sequence[tuple[QueueCounts, ReadyAge | None]] = ()
        self._task_ages: Sequence[TaskAge] = ()
        self._is_broker_down = False
        self._report = LogOnce(log_server_error)
        self._rendering = threading.Lock()

        self._stopping = threading.Event()
        self._wakeup = threading.Event()
        """Set to make the sampler count the queues, or stop."""
        self._counted = threading.Event()
        """Set by the sampler when `_queues` has the new counts."""
        self._count_at = 0.0
        """The monotonic time from which a scrape asks for new counts."""
        self._sampler: threading.Thread | None = None

        try:
            self._server = _Server(options, self.respond)
        except (OSError, OverflowError) as exc:
            raise ImproperlyConfigured(
                f"cannot listen on {options.host}:{options.port}: {exc}; choose another --http-port or --http-host"
            ) from exc
        threading.Thread(target=self._server.serve_forever, args=(_STOP_POLL_S,), name="probes", daemon=True).start()
        port = self._server.server_address[1]
        log.info("probes and metrics at http://%s:%d", options.host, port, extra={"action": "probes_listening"})

    def watch(self, status: Callable[[], NodeStatus | None], broker: Broker, counter: QueueCounter) -> None:
        """Start reporting on a node. `status` returns None while the node is not running."""
        self._status = status
        self._sampler = threading.Thread(target=self._sample, args=(broker, counter), name="probe-sampler", daemon=True)
        self._sampler.start()

    def stop_watching(self) -> None:
        """Stop using the broker. Call this before closing it."""
        self._stopping.set()
        self._wakeup.set()
        if self._sampler is not None:
            self._sampler.join(1.0)

    def close(self) -> None:
        """Stop listening."""
        self._server.shutdown()
        self._server.server_close()

    def respond(self, path: str) -> tuple[int, str, bytes]:
        """Return the status code, content type and body for a path."""
        status = self._status()
        if path in {"/healthz", "/readyz"}:
            problem = None
            if path == "/readyz":
                problem = self._unready(status)
            elif status is not None:
                problem = self._detector.stall(status)

            if problem:
                return 503, _TEXT, f"{problem}\n".encode()
            return 200, _TEXT, b"ok\n"

        if path != "/metrics":
            return 404, _TEXT, b"path: expected /healthz, /readyz or /metrics\n"
        if self.metrics is None:
            return 501, _TEXT, f"metrics need prometheus-client; run: {install_command('web')}\n".encode()

        with self._rendering:
            if status is not None and time.monotonic() >= self._count_at:
                # The counts are out of date, so the sampler is asked for new ones.
                self._counted.clear()
                self._wakeup.set()
                self._counted.wait(_COUNT_WAIT_S)
                self._count_at = time.monotonic() + self._interval_s

            engine = None if status is None else status.engine
            is_ready = self._unready(status) is None
            body = self.metrics.render(engine, self._queues, self._task_ages, is_ready=is_ready)
            return 200, self.metrics.content_type, body

    def _unready(self, status: NodeStatus | None) -> str | None:
        if self._stopping.is_set() or (status is not None and status.engine.stopping):
            return "the worker is shutting down"
        if status is None:
            return "the worker is starting, or waiting for the broker"
        if self._is_broker_down or not status.consumer.is_connected:
            return "the broker or the result store is unavailable"
        return why_unable_to_serve(status.engine) or self._detector.stall(status)

    def _sample(self, broker: Broker, counter: QueueCounter) -> None:
        """Tell the stall detector regularly whether messages are waiting, and count the queues when a scrape asks."""
        admin = broker.admin
        depths = None if admin is None else DepthCache(lambda: admin)
        is_scraped = False
        while not self._stopping.is_set():
            status = self._status()
            pause_s = _STOP_POLL_S
            if status is not None:
                claimable = self._read(_claimable, broker, status.consumer)
                self._detector.observe(status, claimable, time.monotonic())
                if is_scraped:
                    self._queues = self._read(_count, depths, counter, status.consumer.queues)
                    if self._queues:
                        self._task_ages = self._read(_task_ages, counter, [counts for counts, _ in self._queues])
                    else:
                        self._task_ages = ()
                    self._counted.set()
                is_idle = status.consumer.wants_messages and not claimable and not self._is_broker_down
                pause_s = _IDLE_INTERVALS * self._interval_s if is_idle else self._interval_s

            is_scraped = self._wakeup.wait(pause_s)
            if is_scraped:
                self._wakeup.clear()

    def _read(self, read: Callable[..., Sequence[T]], *args: Any) -> Sequence[T]:
        """Return ``read(*args)``, or nothing after an error, and record whether the broker is down."""
        try:
            found = read(*args)
        except Exception as exc:  # noqa: BLE001 - the next sample may work, whatever the error
            self._is_broker_down = isinstance(exc, BrokerUnavailable)
            self._report("queues_not_sampled", f"could not count the messages for the probes, trying again: {exc}")
            return ()
        self._is_broker_down = False
        self._report.clear("queues_not_sampled")
        return found


def _claimable(broker: Broker, consumer: ConsumerStatus) -> Sequence[Depth]:
    """Return the queues from which the node should be receiving a message now.

    Queues with lanes are left out. A message in a lane may be waiting for a limit or for an earlier call with its key,
    so it is no sign of a stall.
    """
    if broker.admin is None or not consumer.queues:
        return ()
    # Counting up to 1 shows whether any message is ready. The request is made even if the node wants no messages,
    # because its failure is how the probes of a busy worker learn of an outage.
    depths = broker.admin.depth_up_to(consumer.queues, CountLimits(ready=1))
    waiting = [each for each in depths if each.ready and not each.paused and consumer.wants_messages]
    return [each for each in waiting if not _has_lanes(broker, each.queue)]


def _count(
    depths: DepthCache | None, counter: QueueCounter, queues: Sequence[str]
) -> Sequence[tuple[QueueCounts, ReadyAge | None]]:
    if depths is None or not queues:
        return ()
    return [(counts, counter.age(counts)) for counts in counter.count(depths.get(queues, periodic=True))]


def _task_ages(counter: QueueCounter, queues: Sequence[QueueCounts]) -> Sequence[TaskAge]:
    try:
        return [call.task_age() for call in counter.oldest_calls(queues)]
    except (ImproperlyConfigured, BackendError):  # without the pauses in the state store, no age can be trusted
        return ()


def _has_lanes(broker: Broker, queue: str) -> bool:
    return broker.lanes is not None and bool(broker.lanes.largest_lanes(queue, 1))


def _make_metrics(tasks: Collection[str]) -> WorkerMetrics | None:
    try:
        from celeriac.worker.observers.metrics import WorkerMetrics
    except ModuleNotFoundError as exc:
        if exc.name != "prometheus_client":
            raise
        return None
    return WorkerMetrics(tasks)


class _Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True  # a restarted node binds the same port at once
    daemon_threads = True

    def __init__(self, options: ProbeOptions, respond: Callable[[str], tuple[int, str, bytes]]) -> None:
        self.address_family = socket.AF_INET6 if ":" in options.host else socket.AF_INET
        self.respond = respond
        super().__init__((options.host, options.port), _Handler)

    def handle_error(self, request: Any, client_address: Any) -> None:
        log.debug("a request to the probes failed: %r", sys.exc_info()[1])  # usually a client that has hung up


class _Handler(BaseHTTPRequestHandler):
    timeout = _CLIENT_TIMEOUT_S

    def do_GET(self) -> None:
        assert isinstance(self.server, _Server)
        code, content_type, body = self.server.respond(self.path.partition("?")[0])
        self.send_response(code)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET  # noqa: N815 - the name that http.server looks for

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - the base class's name
        """Log nothing: probes arrive every few seconds."""
