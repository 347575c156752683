"""What becomes of a call under the chosen id of an earlier durable call.

A durable task runs once for each id, and a repeated call is answered with the outcome of the first. That answer would
be wrong in two cases, in which the sender gets an error instead:

- The call has other arguments. The first sender puts a digest of its arguments into the stamp of the call
  (`SENT_PROPERTY`), which the journal keeps. So arguments are compared only once a worker has begun the first call.
- The outcome has expired. The journal of a success may expire with its result, after as little as a few minutes. The
  worker therefore writes a *tombstone*, which has only the digest and lasts for 30 days.

The sender checks both (`refuse_used_id`). A worker checks the tombstone again (`expired_outcome`), because a sender may
know the task only by name, and because a journal may expire while the second call is in its queue.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from decimal import Decimal
from typing import Any

from celeriac._client.key_secret import key_secret
from celeriac._client.protocols import AppLike, TaskLike
from celeriac._core.limits.keys import digest_of, text_of
from celeriac._core.model.calls.introspection import signature_of
from celeriac._core.model.errors import (
    BackendError,
    ImproperlyConfigured,
    JournalLost,
    OutcomeExpired,
    TaskIdConflict,
)
from celeriac._core.model.marks.durable import UNKNOWN_ARGUMENTS, arguments_digest_in, cancelled_id_error, tombstone_key
from celeriac._core.model.runs.shield import shielded
from celeriac._core.model.states import REVOKED, SUCCESS
from celeriac._features.durable.journals.store import find_stored
from celeriac._features.durable.rules.records import Journal

_SECRET_CHARS = 4
_DIGEST_CHARS = 12

_is_decimal = re.compile(r"-?[0-9]+\.[0-9]+").fullmatch


@shielded  # a time limit must not be mistaken for an error of the arguments
def digest_of_arguments(task: TaskLike, task_id: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
    """Return the digest of a call's arguments, or `UNKNOWN_ARGUMENTS` if they cannot be compared.

    In ``9f21.5d0c8e4b7a16``, the first part stands for the app's secret, with which the second is keyed.
    """
    with suppress(Exception):  # reading an object's state runs its code, and the send reports invalid arguments
        secret = key_secret(task.app.conf)
        resolved = task._celeriac.resolved()
        if resolved.models is not None:  # a model equals the plain data from which it would be made
            args, kwargs = resolved.models.dump_and_validate(args, kwargs, resolved.serializer.name)
        digest = digest_of([task_id, _arguments_by_name(task, args, kwargs)], secret)
        return f"{digest_of('', secret)[:_SECRET_CHARS]}.{digest[:_DIGEST_CHARS]}"
    return UNKNOWN_ARGUMENTS


def _arguments_by_name(task: TaskLike, args: Sequence[Any], kwargs: Mapping[str, Any]) -> object:
    """Return the arguments in comparable form. Defaults are left out, so a new optional parameter changes nothing."""
    try:
        bound = signature_of(task.run).bind(*args, **kwargs)
    except TypeError:  # a decorator supplies some
        return _comparable(dict([*enumerate(args), *kwargs.items()]))

    arguments = {}
    for name, value in bound.arguments.items():
        parameter = bound.signature.parameters[name]
        if parameter.kind is parameter.VAR_POSITIONAL:  # unlike the items of a list, these count in their order
            arguments[name] = _comparable(dict(enumerate(value)))
        elif parameter.default is parameter.empty:
            arguments[name] = _comparable(value)
        elif _differs(given := _comparable(value), _comparable(parameter.default)):
            arguments[name] = given
    return arguments


def _differs(value: object, default: object) -> bool:
    with suppress(Exception):  # a default that cannot be compared, such as a lambda, equals no argument
        return digest_of(value) != digest_of(default)
    return True


def _comparable(value: object) -> object:
    """Return a value with its numbers, dates and UUIDs as text, so that 10, 10.0 and ``Decimal("10.00")`` are equal.

    The order of a list is left out. It may be made from a set, which has another order in each process.
    """
    if isinstance(value, Mapping):
        return {text_of(key) or key: _comparable(item) for key, item in value.items()}
    if isinstance(value, (list, tuple, set, frozenset)):
        return sorted(digest_of(_comparable(item)) for item in value)
    if isinstance(value, str) and _is_decimal(value):  # an annotated Decimal is text by now
        value = Decimal(value)
    text = text_of(value)
    return value if text is None else text


def _are_other_arguments(first: str, second: str) -> bool:
    """Return whether two digests show different arguments. Those made with different secrets show nothing."""
    first_secret, _, first_digest = first.partition(".")
    second_secret, _, second_digest = second.partition(".")
    return first_secret == second_secret and first_digest != second_digest


@shielded  # a time limit must not interrupt the store's connection
def refuse_used_id(task: TaskLike, task_id: str, arguments_digest: str, *, ignores_result: bool) -> bool:
    """Raise the error of a new call that would neither run nor get a right answer.

    Otherwise return whether it is known to repeat a call that has begun and was not cancelled.

    Args:
        task: The durable task.
        task_id: The id of the call.
        arguments_digest: It is empty for a generated id and in a program for Celery, and then only a cancellation
            is looked for.
        ignores_result: Whether the sender needs no outcome.

    Raises:
        TaskRevokedError: The task with this id was cancelled, or is going to be by the caller's commit.
        TaskIdConflict: The id belongs to a call with other arguments.
        OutcomeExpired: The task with this id has succeeded, and its outcome is no longer stored.
    """
    app = task.app
    pending = app._celeriac.producer.pending_changes()
    is_being_revoked = pending is not None and pending.revokes(task_id)

    with suppress(BackendError, ImproperlyConfigured, JournalLost):  # a worker does not run the call either
        journal = find_stored(app, task_id, task.name).journal
        if journal.is_cancelled or (is_being_revoked and journal.is_unfinished):
            raise cancelled_id_error(task.name, task_id)
        if not arguments_digest or _starts_anew(journal):
            return False

        has_journal = journal.current_message is not None
        first = arguments_digest_in(journal.sent) if has_journal else _read_tombstone(app, task.name, task_id)
        if first is None:
            return False
        if _are_other_arguments(first, arguments_digest):
            raise _conflict_error(task.name, task_id)
        if not (has_journal or ignores_result) and (error := expired_outcome(app, task.name, task_id)):
            raise error
        return True
    return False


def _starts_anew(journal: Journal) -> bool:
    """Return whether the first call has expired or was deleted before it did anything, so that any call may follow."""
    return journal.end == REVOKED and not (journal.steps or journal.pages or journal.open_steps)


def _read_tombstone(app: AppLike, task: str, task_id: str) -> str | None:
    (value,) = app._celeriac.state_store.open("a durable task").get_many([tombstone_key(task, task_id)])
    return None if value is None else value.decode("ascii", "replace")


def has_only_tombstone(app: AppLike, task: str, task_id: str) -> bool:
    """Return whether a task with this name and id has succeeded, and its journal is gone. Raises like `find_stored`."""
    if _read_tombstone(app, task, task_id) is None:
        return False
    return find_stored(app, task_id, task).journal.current_message is None


def expired_outcome(app: AppLike, task: str, task_id: str) -> OutcomeExpired | None:
    """Return the error for a call that has found only a tombstone, or None if the result store still has the value."""
    results = app._celeriac.result_consumer
    if results.facts() is None or results.read_shared_state(task_id) == SUCCESS:
        return None
    return OutcomeExpired(
        f"task_id: {task}[{task_id}] has succeeded within the last 30 days and does not run again, but its result has "
        "expired. If this call repeats that one, the work is done: catch this error, or raise result_expires. "
        "Only if the work is to be done once more, such as every week, put the date into its id"
    )


def _conflict_error(task: str, task_id: str) -> TaskIdConflict:
    return TaskIdConflict(
        f"task_id: {task}[{task_id}] was sent before with other arguments, so nothing was sent. That call may have had "
        f"its effects; `celeriac task {task_id}` shows it. If this call repeats it, catch this error, or leave "
        "out the arguments that vary. Only if both calls are to have their effects, put what differs into the id"
    )
