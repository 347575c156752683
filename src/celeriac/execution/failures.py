"""Result records for failures.

This covers exceptions, which must be recorded even if they cannot be serialized, and outcomes that no child reported:
lost processes, hard time limits, expiry, revocation and invalid messages.
"""

from __future__ import annotations

from msgspec.structs import replace

from celeriac.core.engine.effects import FinalState
from celeriac.model import errors
from celeriac.model.errors import EncodeError, TaskError, UnpickleableExceptionWrapper
from celeriac.model.message import Head, Record
from celeriac.model.run import ResultPolicy
from celeriac.wire.exceptions import format_exception, name_of
from celeriac.wire.records import RecordHead, encode_failure
from celeriac.wire.serialization.serializers import serializer_named

_TEXT_CHARS_MAX = 1000


def failure_record(
    head: RecordHead,
    error: BaseException,
    traceback: str | None,
    done_at: float,
    state: str,
    bytes_max: int | None = None,
) -> Record:
    """Encode the record of an exception, falling back to a shortened one if it is too large or not serializable."""
    if isinstance(error, (SystemExit, KeyboardInterrupt)):
        # A client that raises the stored exception, as Celery's does, would exit.
        error = TaskError(f"the task ended with {format_exception(error)}")
    try:
        record = encode_failure(head, error, traceback, done_at, state)
        require_fit(len(record.payload), bytes_max, "the exception")
    except Exception:  # noqa: BLE001 - encoding an exception calls user code
        module, name = name_of(type(error))
        short = UnpickleableExceptionWrapper(module, name, (), format_exception(error)[:_TEXT_CHARS_MAX])
        bare = RecordHead(head.task_id, expires_s=head.expires_s, reply_to=head.reply_to)
        tail = traceback[-_TEXT_CHARS_MAX:] if traceback else None
        try:
            return encode_failure(replace(bare, serializer=head.serializer), short, tail, done_at, state)
        except EncodeError:  # the serializer refuses even text; JSON never does
            return encode_failure(bare, short, tail, done_at, state)
    return record


def require_fit(size: int, size_max: int | None, what: str) -> None:
    """Raise EncodeError if `what` is larger than the setting allows."""
    if size_max is not None and size > size_max:
        raise EncodeError(
            f"{what} is {size} bytes, over the limit of {size_max} (setting task_body_bytes_max): "
            "store large data elsewhere and pass a reference to it, or raise the limit"
        )


def exception_of(final: FinalState) -> BaseException:
    """Create the exception that a final state names."""
    cls = getattr(errors, final.error)
    exc: BaseException = cls(*final.args)
    return exc


def final_record(final: FinalState, head: Head, reply_to: str, results: ResultPolicy, wall: float) -> Record:
    """Encode the record of `final` for the task of `head`."""
    record_head = RecordHead(
        task_id=head.id,
        group_id=head.group,
        parent_id=head.parent_id,
        # As in Celery: an empty list for a known task, and no value for an unknown one.
        children=() if head.task else None,
        expires_s=results.expires_s,
        reply_to=reply_to,
        serializer=serializer_named(results.serializer),
    )
    return encode_failure(record_head, exception_of(final), None, wall, final.state)
