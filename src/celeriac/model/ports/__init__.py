"""The ports: the protocols that brokers, result backends and serializers implement.

An adapter is a class with these methods. It does not need to inherit from anything. The docstring of each method is its
contract. A conformance suite in `celeriac_conformance` tests each port's contract and the adapter's declared facts.

A driver's exceptions must never escape from an adapter. A broker raises `BrokerUnavailable` (try again later),
`BrokerRejected` (retrying cannot help) or `BrokerMisconfigured` (fix the configuration). A backend raises the
corresponding ``Backend...`` errors.

An adapter's class is called as ``Adapter(url, options)`` and must not connect yet. `options` is
`broker_transport_options` or `result_backend_transport_options`, with ``lease_s``, ``connect_timeout_s`` and
``durability`` filled in from the settings. Resolve relative paths against ``base_dir``, the directory in which the app
was created. An invalid URL or option raises `BrokerMisconfigured` or `BackendMisconfigured`.

A port that is named after a role, such as `Broker` or `ChordStore`, is a service of its own. One that is named
``Supports...`` adds a capability to a broker or backend. The guide "Write a broker" has a table of them all.
"""

from celeriac.model.clock import Clock
from celeriac.model.ports.backend import Backend, ResultWatch, StateBackend, SupportsReplyQueue, SupportsWait
from celeriac.model.ports.backlog import Backlog, SupportsBacklog
from celeriac.model.ports.broker import Broker, BrokerAdmin
from celeriac.model.ports.bus import Bus, Subscription
from celeriac.model.ports.chords import BatchChordStore, ChordStore, ResumableChordStore
from celeriac.model.ports.diagnostics import SupportsConsumerCount, SupportsNotices, SupportsParkedHint
from celeriac.model.ports.failures import FailureStore, SupportsFailures
from celeriac.model.ports.lanes import SupportsLanes
from celeriac.model.ports.leases import (
    SupportsFencing,
    SupportsLiveness,
    SupportsRedeliveryGuard,
    SupportsRunTracking,
    SupportsSweep,
)
from celeriac.model.ports.serializer import Serializer
from celeriac.model.ports.stores import AtomicKvStore, BatchKvStore, BlobStore, KeyRange, KvStore, SortedStore
from celeriac.model.ports.topology import SupportsBindingList, SupportsTopology
from celeriac.model.ports.transactions import (
    ImplicitTransactions,
    SupportsAtomicTasks,
    SupportsTransactions,
    TaskTransaction,
)
from celeriac.model.ports.wakeups import SupportsNamedWakeups, SupportsRearm, SupportsWakeup

__all__ = [
    "AtomicKvStore",
    "Backend",
    "Backlog",
    "BatchChordStore",
    "BatchKvStore",
    "BlobStore",
    "Broker",
    "BrokerAdmin",
    "Bus",
    "ChordStore",
    "Clock",
    "FailureStore",
    "ImplicitTransactions",
    "KeyRange",
    "KvStore",
    "ResultWatch",
    "ResumableChordStore",
    "Serializer",
    "SortedStore",
    "StateBackend",
    "Subscription",
    "SupportsAtomicTasks",
    "SupportsBacklog",
    "SupportsBindingList",
    "SupportsConsumerCount",
    "SupportsFailures",
    "SupportsFencing",
    "SupportsLanes",
    "SupportsLiveness",
    "SupportsNamedWakeups",
    "SupportsNotices",
    "SupportsParkedHint",
    "SupportsRearm",
    "SupportsRedeliveryGuard",
    "SupportsReplyQueue",
    "SupportsRunTracking",
    "SupportsSweep",
    "SupportsTopology",
    "SupportsTransactions",
    "SupportsWait",
    "SupportsWakeup",
    "TaskTransaction",
]
