"""Writing the states of many tasks to a result store that may refuse some of them.

A trigger or a signal receiver may dislike one row. That must not keep an action on many tasks from reaching the others.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from celeriac._core.model.errors import BackendRejected
from celeriac._core.model.message import Record
from celeriac._core.model.ports import Backend
from celeriac._core.model.stores.unknown_errors import is_unknown


def write_accepted(backend: Backend, records: Sequence[Record]) -> dict[str, str]:
    """Write the records that the store accepts, and return the error for the id of each other one.

    Raises:
        BackendError: The store is unavailable, or it takes none of the records and no test record either.
    """
    try:
        backend.write(records)
    except Exception as error:
        if not _may_concern_one_record(error):
            raise
    else:
        return {}

    # Some may have been written before the error, and the application's receivers should not see those twice.
    stored = backend.read([record.id for record in records])
    left = [record for record, old in zip(records, stored, strict=True) if old is None or old.state != record.state]

    errors: dict[str, str] = {}
    for record in left:
        try:
            backend.write([record])
        except Exception as error:
            if not _may_concern_one_record(error):
                raise
            errors[record.id] = str(error)

    if len(errors) == len(records):
        backend.probe_write()
    return errors


@contextmanager
def ignoring_refused_states() -> Iterator[None]:
    """Go on after a revocation that lacks only some states. The worker that discards such a task tries again."""
    try:
        yield
    except BackendRejected as error:
        if error.refused_ids is None:
            raise


def _may_concern_one_record(error: Exception) -> bool:
    return is_unknown(error) or isinstance(error, BackendRejected)
