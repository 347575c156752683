"""The ports: the classes that brokers, result backends and serializers implement.

An adapter is a subclass of `Broker` or `Backend`. The docstring of each method is its contract. A conformance suite in
`celeriac_conformance` tests each port's contract and the adapter's declared facts.

A driver's exceptions must never escape from an adapter. A broker raises `BrokerUnavailable` (try again later),
`BrokerRejected` (retrying cannot help) or `BrokerMisconfigured` (fix the configuration). A backend raises the
corresponding ``Backend...`` errors.

An adapter's class is called as ``Adapter(url, options)`` and must not connect yet. `options` is
`broker_transport_options` or `result_backend_transport_options`, with ``lease_s``, ``connect_timeout_s`` and
``durability`` filled in from the settings. Resolve relative paths against ``base_dir``, the directory in which the app
was created. An invalid URL or option raises `BrokerMisconfigured` or `BackendMisconfigured`.

An optional capability is a *part*: an attribute such as `Broker.admin` or `Backend.chords` that holds an instance of its
port, or None. A small variation is a *hook*: a method with a default. The guide "Write a broker" has a table of the parts.
"""

from celeriac._core.model.ports.adapter import StoreAdapter
from celeriac._core.model.ports.admin import BrokerAdmin
from celeriac._core.model.ports.backend import Backend, ResultWaits, ResultWatch, StateBackend
from celeriac._core.model.ports.backlog import Backlog
from celeriac._core.model.ports.broker import Broker, SlotTableFile
from celeriac._core.model.ports.bus import Bus, Subscription
from celeriac._core.model.ports.chords import ChordStore
from celeriac._core.model.ports.failures import FailureStore
from celeriac._core.model.ports.lanes import Lanes
from celeriac._core.model.ports.markers import Markers
from celeriac._core.model.ports.optional_state import OptionalState
from celeriac._core.model.ports.serializer import Serializer
from celeriac._core.model.ports.stores import AtomicKvStore, BlobStore, KeyRange, KvStore, SortedStore
from celeriac._core.model.ports.topology import Topology
from celeriac._core.model.ports.transactions import (
    ImplicitTransactions,
    PendingChange,
    PendingChanges,
    Revoker,
    TaskTransaction,
    Transactions,
)
from celeriac._core.model.ports.wakeups import Wakeups
from celeriac._core.model.times.clock import Clock

__all__ = [
    "AtomicKvStore",
    "Backend",
    "Backlog",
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
    "Lanes",
    "Markers",
    "OptionalState",
    "PendingChange",
    "PendingChanges",
    "ResultWaits",
    "ResultWatch",
    "Revoker",
    "Serializer",
    "SlotTableFile",
    "SortedStore",
    "StateBackend",
    "StoreAdapter",
    "Subscription",
    "TaskTransaction",
    "Topology",
    "Transactions",
    "Wakeups",
]
