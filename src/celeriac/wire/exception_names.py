"""The mapping between Celeriac's exceptions and the Celery, kombu and billiard names used on the wire.

A class without a counterpart is written under its own name in data formats. A pickle must name an importable class, so
it uses the nearest base class that has a counterpart.
"""

from __future__ import annotations

from collections.abc import Mapping

from celeriac.model import errors

Name = tuple[str, str]
"""A module name and a qualified class name."""

OWN_MODULE = "celeriac.exceptions"

_CELERY = "celery.exceptions"
_KOMBU = "kombu.exceptions"
_BILLIARD = "billiard.exceptions"
FOREIGN_MODULES = frozenset({_CELERY, _KOMBU, _BILLIARD})
"""Modules that are never imported: their exceptions decode to Celeriac's or to placeholder classes."""

WRITTEN_AS: Mapping[type[BaseException], Name] = {
    errors.CeleriacError: (_CELERY, "CeleryError"),
    errors.CeleriacWarning: (_CELERY, "CeleryWarning"),
    errors.UnpickleableExceptionWrapper: ("celery.utils.serialization", "UnpickleableExceptionWrapper"),
    **{
        cls: (_CELERY, cls.__name__)
        for cls in (
            errors.AlreadyRegistered,
            errors.AlwaysEagerIgnored,
            errors.BackendError,
            errors.ChordError,
            errors.DuplicateTaskNameWarning,
            errors.Ignore,
            errors.ImproperlyConfigured,
            errors.IncompleteStream,
            errors.InvalidTaskError,
            errors.MaxRetriesExceededError,
            errors.NotRegistered,
            errors.QueueNotFound,
            errors.Reject,
            errors.Retry,
            errors.SecurityError,
            errors.TaskError,
            errors.TaskPredicate,
            errors.TaskRevokedError,
            errors.TimeoutError,
            errors.WorkerShutdown,
            errors.WorkerTerminate,
        )
    },
    **{
        cls: (_KOMBU, cls.__name__)
        for cls in (errors.ContentDisallowed, errors.DecodeError, errors.EncodeError, errors.OperationalError)
    },
    **{
        cls: (_BILLIARD, cls.__name__)
        for cls in (
            errors.SoftTimeLimitExceeded,
            errors.Terminated,
            errors.TimeLimitExceeded,
            errors.WorkerLostError,
        )
    },
}

CELERIAC_ONLY = frozenset(
    {
        errors.BackendMisconfigured,
        errors.BackendRejected,
        errors.BackendUnavailable,
        errors.BlockingCallWarning,
        errors.BrokerMisconfigured,
        errors.BrokerRejected,
        errors.BrokerUnavailable,
        errors.Interruption,
        errors.NoEffectWarning,
        errors.Replaced,
        errors.SignatureError,
        errors.UnknownOption,
    }
)
"""Exceptions without a counterpart in Celery."""

_ALSO_READ: Mapping[Name, type[BaseException]] = {
    # Celery re-exports these from its own module, and older releases wrote them under that name.
    **{
        (_CELERY, cls.__name__): cls
        for cls in (
            errors.OperationalError,
            errors.SoftTimeLimitExceeded,
            errors.Terminated,
            errors.TimeLimitExceeded,
            errors.WorkerLostError,
        )
    },
    (_CELERY, "RetryTaskError"): errors.Retry,
    (_CELERY, "SystemTerminate"): errors.WorkerTerminate,
    (_CELERY, "BackendGetMetaError"): errors.BackendError,
    (_CELERY, "BackendStoreError"): errors.BackendError,
}


def _celeriac_exceptions() -> dict[Name, type[BaseException]]:
    ours: dict[Name, type[BaseException]] = {}
    for value in vars(errors).values():
        if isinstance(value, type) and issubclass(value, BaseException) and value.__module__ == OWN_MODULE:
            ours[OWN_MODULE, value.__name__] = value
            ours[errors.__name__, value.__name__] = value
    return ours


READ_AS: Mapping[Name, type[BaseException]] = {
    **_celeriac_exceptions(),
    **{name: cls for cls, name in WRITTEN_AS.items()},
    **_ALSO_READ,
}
"""The Celeriac class for each known name on the wire."""


def name_of(cls: type[BaseException]) -> Name:
    """Return the name under which an exception class is written in data formats."""
    known = WRITTEN_AS.get(cls)
    return known if known is not None else (str(cls.__module__), cls.__qualname__)


def name_to_import(cls: type[BaseException]) -> Name:
    """Return the name of the class, or of its nearest base, that a reader with only Celery installed can import."""
    for base in cls.__mro__:
        known = WRITTEN_AS.get(base)
        if known is not None:
            return known
    return "builtins", "Exception"
