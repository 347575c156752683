"""Errors of stores that are both broker and result backend.

Each inherits from the matching error of both ports, so that it needs no translation. Messages should name the fix.
"""

from __future__ import annotations

from celeriac._core.model.errors import (
    AccessDenied,
    BackendMisconfigured,
    BackendRejected,
    BackendUnavailable,
    BrokerMisconfigured,
    BrokerRejected,
    BrokerUnavailable,
    CeleriacError,
    DiskFull,
    LoginRefused,
    MissingDependency,
    RightMissing,
)
from celeriac._core.model.stores.unknown_errors import mark_unknown


class StoreUnavailable(BrokerUnavailable, BackendUnavailable):
    """The store is temporarily unavailable. A retry may succeed."""

    maybe_done = False
    """True if the request was sent but not answered, so that the store may have carried it out in full."""


class StoreDiskFull(StoreUnavailable, DiskFull):
    """The store is unavailable until its disk has room."""


class StoreThrottled(StoreUnavailable):
    """The service limits the rate of requests. It refuses some and takes others, but none is at fault."""


class StoreRejected(BrokerRejected, BackendRejected):
    """The store rejected the request. A retry cannot succeed."""


class StoreMisconfigured(BrokerMisconfigured, BackendMisconfigured):
    """The configuration or the database file must be changed."""


class StoreDenied(StoreMisconfigured, RightMissing):
    """The user lacks a right on the database's tables or file."""


class QueueDenied(StoreMisconfigured, AccessDenied):
    """The user lacks a right on one queue, exchange or key. The message names it."""


class StoreLoginRefused(StoreMisconfigured, LoginRefused):
    """The store did not accept the user or password."""


class MissingDriver(StoreMisconfigured, MissingDependency):
    """The package through which a store is reached is not installed."""


class TlsError(StoreMisconfigured, StoreUnavailable):
    """A certificate or the TLS settings were not accepted.

    It is also an outage, because a certificate can expire and be renewed while workers run, and no task may fail for that.
    """


class CredentialsMissing(StoreMisconfigured, StoreUnavailable):
    """A cloud's library has found no credentials, or could not renew them.

    It is also an outage, because a metadata service may be late in handing them out, and no task may fail for that.
    """


def classified_error(kind: type[CeleriacError], text: str) -> CeleriacError:
    """Return the error for an answer that an adapter has classified as `kind`.

    Adapters choose a plain StoreUnavailable for all that they do not recognize, so that class is marked as unknown.
    """
    return mark_unknown(kind(text)) if kind is StoreUnavailable else kind(text)


STORE_ERRORS = (StoreUnavailable, StoreRejected, StoreMisconfigured)
"""All store errors, for use in `except`."""
