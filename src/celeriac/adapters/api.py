"""The names that a broker or result store in another package builds on.

An adapter is a subclass of `Broker` or `Backend`, and the docstrings of their methods are its contract. This module
also has the ports of the optional parts, and the values that the methods take and return. The errors that they raise
are in `celeriac.exceptions`. The guide "Write a broker" has a complete example.
"""

from __future__ import annotations

from celeriac._core.model.ids import random_id
from celeriac._core.model.marks.attempts import Cause, after
from celeriac._core.model.marks.cancel_scope import revocable_ids, with_revocations
from celeriac._core.model.message import (
    Ack,
    Bury,
    ClaimRequest,
    CountLimits,
    DeadLetter,
    Delivery,
    Depth,
    ErrorSummary,
    Message,
    MessageState,
    PeekedMessage,
    Priority,
    Receipt,
    Record,
    Requeue,
    Settlement,
    SettleResult,
    Verdict,
    WaitingState,
)
from celeriac._core.model.ports import (
    AtomicKvStore,
    Backend,
    Backlog,
    Broker,
    BrokerAdmin,
    Bus,
    ChordStore,
    FailureStore,
    KeyRange,
    KvStore,
    Lanes,
    Markers,
    OptionalState,
    ResultWaits,
    ResultWatch,
    SlotTableFile,
    SortedStore,
    StateBackend,
    Subscription,
    TaskTransaction,
    Topology,
    Transactions,
    Wakeups,
)
from celeriac._core.model.ports.adapter import Shortage
from celeriac._core.model.ports.backlog import Change, QueueMeasure, ScannedMessage, ScanPage
from celeriac._core.model.ports.lanes import Lane, LaneCount, LaneCounts, LaneWeights
from celeriac._core.model.ports.markers import ForeignState
from celeriac._core.model.ports.transfer import (
    BackendTransfer,
    BrokerTransfer,
    Inventory,
    StoredChord,
    StoredCompletion,
    StoredKey,
    StoredMessage,
)
from celeriac._core.model.runs.atomic import AtomicCall
from celeriac._core.model.runs.progress import Progress
from celeriac._core.model.stores.facts import BackendFacts, BrokerFacts
from celeriac._core.model.stores.failures import FailureGroup, FailureLimits, FailurePage, FailureTotals
from celeriac._core.model.stores.requirements import BrokerUsage, Requirements, Resource
from celeriac._core.model.stores.urls import mask_url, parse_url
from celeriac._core.model.times.server_clock import ServerClock
from celeriac._core.model.workflows.chords import ChordFailures, ChordHeader, CompletedHeader, HeaderResult, SharedForm

__all__ = [
    "Ack",
    "AtomicCall",
    "AtomicKvStore",
    "Backend",
    "BackendFacts",
    "BackendTransfer",
    "Backlog",
    "Broker",
    "BrokerAdmin",
    "BrokerFacts",
    "BrokerTransfer",
    "BrokerUsage",
    "Bury",
    "Bus",
    "Cause",
    "Change",
    "ChordFailures",
    "ChordHeader",
    "ChordStore",
    "ClaimRequest",
    "CompletedHeader",
    "CountLimits",
    "DeadLetter",
    "Delivery",
    "Depth",
    "ErrorSummary",
    "FailureGroup",
    "FailureLimits",
    "FailurePage",
    "FailureStore",
    "FailureTotals",
    "ForeignState",
    "HeaderResult",
    "Inventory",
    "KeyRange",
    "KvStore",
    "Lane",
    "LaneCount",
    "LaneCounts",
    "LaneWeights",
    "Lanes",
    "Markers",
    "Message",
    "MessageState",
    "OptionalState",
    "PeekedMessage",
    "Priority",
    "Progress",
    "QueueMeasure",
    "Receipt",
    "Record",
    "Requeue",
    "Requirements",
    "Resource",
    "ResultWaits",
    "ResultWatch",
    "ScanPage",
    "ScannedMessage",
    "ServerClock",
    "SettleResult",
    "Settlement",
    "SharedForm",
    "Shortage",
    "SlotTableFile",
    "SortedStore",
    "StateBackend",
    "StoredChord",
    "StoredCompletion",
    "StoredKey",
    "StoredMessage",
    "Subscription",
    "TaskTransaction",
    "Topology",
    "Transactions",
    "Verdict",
    "WaitingState",
    "Wakeups",
    "after",
    "mask_url",
    "parse_url",
    "random_id",
    "revocable_ids",
    "with_revocations",
]
