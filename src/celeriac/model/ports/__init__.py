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

from celeriac.model.clock import Clock
from celeriac.model.ports.adapter import StoreAdapter
from celeriac.model.ports.admin import BrokerAdmin
from celeriac.model.ports.backend import Backend, ResultWaits, ResultWatch, StateBackend
from celeriac.model.ports.backlog import Backlog
from celeriac.model.ports.broker import Broker, SlotTableFile
from celeriac.model.ports.bus import Bus, Subscription
from celeriac.model.ports.chords import ChordStore
from celeriac.model.ports.failures import FailureStore
from celeriac.model.ports.lanes import Lanes
from celeriac.model.ports.markers import Markers
from celeriac.model.ports.optional_state import OptionalState
from celeriac.model.ports.serializer import Serializer
from celeriac.model.ports.stores import AtomicKvStore, BlobStore, KeyRange, KvStore, SortedStore
from celeriac.model.ports.topology import Topology
from celeriac.model.ports.transactions import ImplicitTransactions, TaskTransaction, Transactions
from celeriac.model.ports.wakeups import Wakeups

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
    "ResultWaits",
    "ResultWatch",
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
