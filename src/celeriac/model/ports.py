"""The ports: the protocols that brokers, result backends, pools and serializers implement.

An adapter is a class with these methods. It does not need to inherit from anything. The docstring of each method is its
contract. A conformance suite in `celeriac.testing.conformance` tests each port's contract and the adapter's declared facts.

A driver's exceptions must never escape from an adapter. A broker raises `BrokerUnavailable` (try again later),
`BrokerRejected` (retrying cannot help) or `BrokerMisconfigured` (fix the configuration). A backend raises the
corresponding ``Backend...`` errors.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol, runtime_checkable

from celeriac.model.chords import ChordStore
from celeriac.model.facts import BackendFacts, BrokerFacts
from celeriac.model.kv import AtomicKvStore, KvStore
from celeriac.model.message import (
    Claim,
    DeadLetter,
    Delivery,
    Depth,
    Message,
    MessageState,
    PeekedMessage,
    Receipt,
    Record,
    Settlement,
    SettleResult,
)
from celeriac.model.policy import InterruptKind
from celeriac.model.server import SupportsConsumerCount, SupportsNotices, SupportsTopology
from celeriac.model.watch import ResultWatch

__all__ = [
    "AtomicKvStore",
    "Backend",
    "Broker",
    "BrokerAdmin",
    "Bus",
    "ChordStore",
    "Clock",
    "KvStore",
    "Pool",
    "Serializer",
    "StoreOptions",
    "Subscription",
    "SupportsConsumerCount",
    "SupportsLiveness",
    "SupportsNotices",
    "SupportsReplyQueue",
    "SupportsRunTracking",
    "SupportsSweep",
    "SupportsTopology",
    "SupportsWait",
    "SupportsWakeup",
]


@runtime_checkable
class Broker(Protocol):
    """A store of message queues. There is one object per process, and any thread may call its methods."""

    @property
    def facts(self) -> BrokerFacts:
        """The broker's capabilities. Available before `open`."""
        ...

    def open(self) -> None:
        """Connect, and create or check the structures that the broker needs. Idempotent.

        Never waits longer than the configured connect timeout.

        Raises:
            BrokerUnavailable: The server cannot be reached.
            BrokerMisconfigured: The URL is invalid, the file system is unsupported, or the schema is too new.
        """
        ...

    def close(self) -> None:
        """Release connections, file descriptors and threads. Idempotent; `open` may be called again.

        Unsettled claims stay with this lease owner until the lease ends.
        """
        ...

    def publish(self, messages: Sequence[Message]) -> None:
        """Store messages, and return once all are accepted at the durability that `facts` declares.

        Queues are declared on first use, and waiting consumers are woken.

        Args:
            messages: The messages to store. One with `eta_at` is held until it is due.

        Raises:
            BrokerUnavailable: The broker cannot be reached. Nothing was stored if `facts.batch_is_atomic`.
            BrokerRejected: The broker refuses a message.
        """
        ...

    def take(self, queues: Sequence[str], limit: int, wait_s: float) -> Sequence[Delivery]:
        """Claim messages, returning as soon as at least one is available.

        Claiming and leasing are one atomic step. Within a queue, higher priorities come first, then publishing order if
        `facts.ordered`. Paused queues deliver nothing.

        Args:
            queues: The queues to claim from. None of them may be starved.
            limit: The maximum number of messages.
            wait_s: Seconds to wait for a message. 0 polls once.

        Returns:
            The claimed messages, or an empty sequence after about `wait_s`.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
        """
        ...

    def settle(self, settlements: Sequence[Settlement], then_take: Claim | None = None) -> SettleResult:
        """Commit verdicts together with their records and follow-up messages.

        With `facts.atomic_commit` this is one transaction, and records go to the backend with the same `store_id`. With
        other brokers the caller publishes, writes and acknowledges in that order. The call returns promptly, even while
        another thread is blocked in `take`.

        Args:
            settlements: The verdicts, with their records and follow-ups.
            then_take: Messages to claim in the same call. Ignored unless `facts.claims_in_settle`.

        Raises:
            BrokerRejected: The broker lacks `facts.atomic_commit`, and a settlement has records, or has follow-ups
                without `facts.atomic_follow_ups`.
        """
        ...

    def extend(self, receipts: Sequence[Receipt], lease_s: float) -> Sequence[Receipt]:
        """Renew the lease on all claims of this lease owner, in one write however many there are.

        The method must return promptly even while another thread is blocked in `take`.

        Args:
            receipts: The claims to check.
            lease_s: The new lease duration in seconds.

        Returns:
            Those of `receipts` that are no longer held.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
        """
        ...


@runtime_checkable
class BrokerAdmin(Protocol):
    """Queue administration, used by tools. Optional; an adapter implements all of these methods or none."""

    def depth(self, queues: Sequence[str] = ()) -> Sequence[Depth]:
        """Count the messages in queues.

        Args:
            queues: The queues to count. Empty means all known queues.

        Returns:
            One entry per queue, sorted by name.
        """
        ...

    def peek(self, queue: str, limit: int, state: MessageState | None = None) -> Sequence[PeekedMessage]:
        """List the next messages of a queue without claiming them.

        Args:
            queue: The queue to read.
            limit: The maximum number of messages.
            state: If given, list only messages in this state.

        Returns:
            The messages in delivery order: ready, then delayed by due time, then claimed.
        """
        ...

    def purge(self, queue: str) -> int:
        """Delete the ready and delayed messages of a queue. Claimed messages and dead letters stay.

        Returns:
            The number of deleted messages.
        """
        ...

    def dead(self, queue: str | None, limit: int) -> Sequence[DeadLetter]:
        """List dead letters, including parked messages.

        Args:
            queue: The queue to read, or None for all queues.
            limit: The maximum number of messages.

        Returns:
            The dead letters, newest first.
        """
        ...

    def revive(self, ids: Sequence[str] = (), *, parked_tasks: Sequence[str] = ()) -> int:
        """Return dead letters to their queues and reset their crash counts.

        If the broker and the backend share a store, the failure record is deleted in the same step, so the task is
        PENDING again.

        Args:
            ids: The task ids to revive.
            parked_tasks: Task names whose parked messages are all revived.

        Returns:
            The number of revived messages.
        """
        ...

    def drop(self, ids: Sequence[str]) -> int:
        """Permanently delete the dead letters with these task ids.

        Returns:
            The number of deleted messages.
        """
        ...

    def pause(self, queue: str, paused: bool) -> None:
        """Stop or resume deliveries from a queue. The state is kept in the store and outlives every process.

        Raises:
            BrokerRejected: `facts.pauses` is False.
        """
        ...

    def cancel(self, ids: Sequence[str], keep_s: float = 86400.0) -> None:
        """Mark tasks as cancelled, so that their later deliveries have ``cancelled=True``.

        Parked messages of these tasks become ready again, so that a worker can record them as revoked.

        Args:
            ids: The task ids.
            keep_s: Seconds to keep the mark after the message has left the store, or from now if there is no message.
        """
        ...


@runtime_checkable
class SupportsWakeup(Protocol):
    """A broker that a node waits for by polling a file descriptor, without a thread. Optional.

    The operations of such a broker must be short and local, because they run on the node's own thread.
    """

    def listen(self, queues: Sequence[str]) -> int | None:
        """Request wakeups for messages that are published to these queues.

        Args:
            queues: The queues to watch. Empty stops listening.

        Returns:
            A file descriptor that becomes readable after a publish, or None if wakeups are unavailable and the caller
                must poll.
        """
        ...

    def drain_wakeups(self) -> bool:
        """Drain the wakeup descriptor. Call this before checking for messages.

        Returns:
            False if another listener consumed the wakeup first, so there is nothing to check.
        """
        ...

    def has_changed(self) -> bool:
        """Return whether the store has changed since the last call, cheaply and without claiming.

        This is the fallback for publishers that cannot send a wakeup.
        """
        ...

    def next_due_at(self, queues: Sequence[str]) -> float | None:
        """Return when the next delayed message of `queues` is due, in POSIX seconds, or None if there is none."""
        ...

    def wake_listener(self, queue: str) -> None:
        """Wake another listener of `queue`, because it has messages that this listener cannot take."""
        ...


@runtime_checkable
class SupportsSweep(Protocol):
    """A broker that needs periodic maintenance. Optional."""

    def sweep(self) -> int:
        """Requeue the claims of dead lease owners and remove expired data, in one small batch.

        Returns:
            The number of requeued messages. Only one process sweeps at a time, and the others return 0.
        """
        ...


@runtime_checkable
class SupportsRunTracking(Protocol):
    """A broker that cannot see which claimed messages are running and must be informed. Optional."""

    def report_running(self, keys: Sequence[int]) -> None:
        """Record which messages this lease owner is running. If the owner dies, each of them counts a crash.

        Args:
            keys: The receipt keys of all running messages. They replace the previous set.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
        """
        ...


@runtime_checkable
class SupportsLiveness(SupportsSweep, Protocol):
    """A broker that tracks each lease owner and so detects its death immediately. Optional."""

    def register_owner(self, slot_table_bytes: int) -> int | None:
        """Register this process as a lease owner whose death other processes can detect.

        Args:
            slot_table_bytes: The size in bytes of the slot table (see `celeriac.pools.slot_table`).

        Returns:
            A file descriptor of shared memory for the slot table that outlives the process, or None. The table starts
                at the broker's `slot_table_offset` attribute. The broker owns the descriptor and closes it.
        """
        ...

    def is_registered(self) -> bool:
        """Return whether other processes can still see that this lease owner is alive. True before `register_owner`.

        False means that its files were removed or replaced. Other processes then treat its claims as lost, so it must
        stop and join again.
        """
        ...

    def sweep(self) -> int:
        """Sweep as `SupportsSweep.sweep` does. Only messages that the slot table shows as running count a crash."""
        ...


@runtime_checkable
class Bus(Protocol):
    """A broadcast channel: each subscriber of a topic receives every message published while it is subscribed.

    A topic is a string of the form ``exchange`` or ``exchange/key``. A topic of an exchange named
    ``reply.<name>.pidbox`` has one subscriber, which subscribes to no other topic.
    """

    def publish_topic(self, topic: str, data: bytes) -> int | None:
        """Send `data` to all current subscribers of `topic`.

        Returns:
            The number of subscribers, or None if the broker cannot count them.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
        """
        ...

    def subscribe(self, topics: Sequence[str]) -> Subscription:
        """Start collecting the messages that are published to `topics`.

        Args:
            topics: The topics. One that ends in ``*`` matches every topic with that prefix.

        Returns:
            A subscription that receives each message once, even if several topics match it.
        """
        ...


class Subscription(Protocol):
    """An open subscription to topics of a `Bus`."""

    def receive(self, wait_s: float) -> Sequence[tuple[str, bytes]]:
        """Wait up to `wait_s` seconds for messages.

        Returns:
            (topic, data) pairs in publishing order, or an empty sequence after about `wait_s`.
        """
        ...

    def close(self) -> None:
        """Unsubscribe. Idempotent."""
        ...


@runtime_checkable
class Backend(Protocol):
    """A store of task results. There is one object per process, and any thread may call its methods."""

    @property
    def facts(self) -> BackendFacts:
        """The backend's capabilities. Available before `open`."""
        ...

    def open(self) -> None:
        """Connect. Idempotent.

        Raises:
            BackendUnavailable: The server cannot be reached.
            BackendMisconfigured: The URL or an option is invalid.
        """
        ...

    def close(self) -> None:
        """Release all resources. Idempotent; `open` may be called again."""
        ...

    def write(self, records: Sequence[Record]) -> None:
        """Store records and wake the callers that wait for them.

        Args:
            records: The records. The last one for an id wins, except that nothing replaces a SUCCESS.

        Raises:
            BackendUnavailable: The backend cannot be reached.
            BackendRejected: The backend refuses a record.
        """
        ...

    def read(self, ids: Sequence[str]) -> Sequence[Record | None]:
        """Read the records of tasks.

        Returns:
            The records in the order of `ids`, with None for each unknown or expired id.

        Raises:
            BackendUnavailable: The backend cannot be reached.
        """
        ...

    def forget(self, ids: Sequence[str]) -> None:
        """Delete the records of tasks, ignoring unknown ids.

        Raises:
            BackendUnavailable: The backend cannot be reached.
        """
        ...


@runtime_checkable
class SupportsWait(Protocol):
    """A backend that can block until records arrive. Optional; other backends are polled with backoff."""

    @property
    def address(self) -> str:
        """The `reply_to` value that pushes results to this process, or "" if the backend has none."""
        ...

    def wait(self, ids: Sequence[str], wait_s: float, final: bool = False) -> Sequence[Record]:
        """Block until at least one task has a record. Several threads may wait at once.

        Args:
            ids: The task ids.
            wait_s: Seconds to wait.
            final: Consider only records whose state is in `READY_STATES`.

        Returns:
            All matching records, or an empty sequence after about `wait_s`.
        """
        ...

    def watch(self) -> ResultWatch:
        """Return a new `ResultWatch`, which follows many records as they change and needs no thread of its own."""
        ...


@runtime_checkable
class SupportsReplyQueue(Protocol):
    """A `SupportsWait` backend that needs a destination to exist before results are sent to it. Optional."""

    def declare_reply_queue(self) -> None:
        """Ensure that results of messages whose `reply_to` is `address` can arrive from now on.

        Call this before every publish of such a message. It is cheap.

        Raises:
            BackendUnavailable: The backend cannot be reached.
            BackendMisconfigured: The backend cannot work as configured.
        """
        ...


class Pool(Protocol):
    """A set of children that run tasks in their slots. A pool never accesses a broker.

    Its methods are called on the node's thread and never block. Children report over file descriptors that the pool
    registers with the node's selector.
    """

    def start(self, child: int, pool: str, *, alone: bool = False) -> None:
        """Start a child of the named pool. The child reports when its imports are done, however long they take."""
        ...

    def submit(self, child: int, jobs: Sequence[Any]) -> bool:
        """Send encoded jobs to a child, which starts them in order.

        Returns:
            False if the child is gone.
        """
        ...

    def recall(self, child: int, seqs: Sequence[int]) -> None:
        """Ask a child to return unstarted jobs. Unless it dies first, it replies with those that it returns."""
        ...

    def retire(self, child: int) -> None:
        """Ask a child to exit after its current jobs."""
        ...

    def interrupt(self, child: int, seq: int, how: InterruptKind, signal_name: str) -> None:
        """Interrupt one running job. If the job has already finished, neither it nor the next job is affected.

        `soft` raises SoftTimeLimitExceeded in the task, and the other kinds end it. `signal_name`, such as "SIGTERM", is
        the signal that ends a job with a process of its own.
        """
        ...

    def kill(self, child: int) -> None:
        """Kill a child immediately, even if it is running jobs."""
        ...

    def newly_started(self) -> Sequence[tuple[int, int, float]]:
        """Return (child, job, monotonic start time) for each job that is newly observed to be running."""
        ...

    def close(self) -> None:
        """Disconnect from all children, which exit when they notice."""
        ...


class Serializer(Protocol):
    """A converter between values and bytes."""

    name: str
    content_type: str
    content_encoding: str

    def dumps(self, value: Any) -> bytes:
        """Serialize a value.

        Raises:
            EncodeError: The value cannot be serialized. The message names the offending part.
        """
        ...

    def loads(self, data: bytes) -> Any:
        """Deserialize a value.

        Raises:
            DecodeError: The data is invalid.
        """
        ...


class Clock(Protocol):
    """A source of time, injected so that tests can control it."""

    def wall(self) -> float:
        """Return the time in POSIX seconds. It may jump."""
        ...

    def monotonic(self) -> float:
        """Return the monotonic time in seconds."""
        ...


class StoreOptions(Protocol):
    """The options passed to an adapter's constructor: ``Adapter(url, options)``.

    `options` is `broker_transport_options` or `result_backend_transport_options`, with ``lease_s``,
    ``connect_timeout_s`` and ``durability`` filled in from the settings. Resolve relative paths against ``base_dir``,
    the directory in which the app was created.
    """

    def __call__(self, url: str, options: Mapping[str, Any]) -> Any:
        """Create an adapter that is not yet open.

        Args:
            url: The broker or backend URL.
            options: `broker_transport_options` or `result_backend_transport_options`, with ``lease_s``,
                ``connect_timeout_s`` and ``durability`` filled in from the settings.

        Raises:
            BrokerMisconfigured: The URL or an option is invalid. Backends raise `BackendMisconfigured`.
        """
        ...
