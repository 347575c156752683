"""Messages sent in a sandbox, and matching them against a test's expectations."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import cached_property
from inspect import Parameter, Signature
from typing import Any

from celeriac._core.model.calls.call import RequestFields
from celeriac._core.model.calls.introspection import signature_of
from celeriac._core.model.calls.options import HEADER_OPTIONS
from celeriac._core.model.errors import EncodeError
from celeriac._core.model.message import Message
from celeriac._core.model.ports import Serializer
from celeriac._core.model.times.clock import AppClock
from celeriac._core.wire.array_arguments import dump_arrays
from celeriac._core.wire.headers import aware
from celeriac._core.wire.protocol2 import decode_request
from celeriac._core.wire.serialization.encryption import ENCRYPTED
from celeriac._core.wire.serialization.serializers import JSON, by_content_type
from celeriac._core.wire.serialization.unset import without_marks

_SHOWN_MAX = 20
"""Maximum number of messages listed in a failed assertion."""
_NEAR_S = 2.0
"""Tolerance for comparing datetimes, because real time passes between a call and its message."""
_ANY_ARGUMENTS = signature_of(lambda *_args, **_kwargs: None)
"""With this signature, arguments are compared as they were passed."""


class SentMessage:
    """A message as the broker received it.

    Args:
        message: The encoded message.
        clock: The sandbox's clock, which shows the time of sending.
        accept: The content types that may be decoded.
    """

    def __init__(self, message: Message, clock: AppClock, accept: frozenset[str]) -> None:
        self.message = message
        self.at = clock.wall()
        """When it was sent, as a POSIX timestamp on the sandbox's clock."""
        self.caller_at = clock.caller_now().timestamp()
        """When it was sent, on the clock that the code under test reads. That is the real one without `now`."""
        self._accept = accept

    @property
    def id(self) -> str:
        """The task's id."""
        return self.message.id

    @property
    def task(self) -> str:
        """The task's name."""
        return self.message.task

    @property
    def queue(self) -> str:
        """The queue that the message was sent to."""
        return self.message.queue

    @property
    def body(self) -> bytes:
        """The serialized, possibly compressed body: the arguments and any workflow data."""
        return self.message.body

    @cached_property
    def headers(self) -> dict[str, Any]:
        """All headers of the message."""
        headers: dict[str, Any] = json.loads(self.message.headers or b"{}")
        return headers

    @cached_property
    def fields(self) -> RequestFields:
        """The request, decoded as a worker would decode it. Raises DecodeError."""
        return decode_request(self.message, self._accept)

    @property
    def args(self) -> tuple[Any, ...]:
        """Positional arguments."""
        # The data of a pydantic model has a mark that lists its unset fields. A test should not see that mark.
        return tuple(without_marks(self.fields.args))

    @property
    def kwargs(self) -> dict[str, Any]:
        """Keyword arguments."""
        return dict(without_marks(self.fields.kwargs))

    @property
    def countdown(self) -> float | None:
        """Seconds from sending until the task is due, or None if it has no ETA."""
        return None if self.message.eta_at is None else round(self.message.eta_at - self.at, 3)

    @property
    def expires(self) -> float | None:
        """Seconds from sending until the task expires, or None if it never does."""
        expires = self.fields.expires
        return None if expires is None else round(aware(expires).timestamp() - self.at, 3)

    def option(self, name: str) -> Any:
        """Return the message's value for an `apply_async` option. Raises TypeError for an unknown option."""
        if name in _OF_MESSAGE:
            return getattr(self.message, name)
        if name in _OF_FIELDS:
            return getattr(self.fields, _OF_FIELDS[name])
        if name in {"countdown", "expires", "headers"}:
            return getattr(self, name)
        known = ", ".join(sorted({*_OF_MESSAGE, *_OF_FIELDS, "countdown", "eta", "expires", "headers"}))
        raise TypeError(f"assert_sent() has no option {name!r}; valid options are {known}")

    def __repr__(self) -> str:
        values = [repr(value) for value in self.args] + [f"{name}={value!r}" for name, value in self.kwargs.items()]
        parts = [f"queue={self.queue!r}"]
        for name in ("countdown", "expires"):
            seconds = getattr(self, name)
            if seconds is not None:
                parts.append(f"{name}={seconds:g}")
        if self.message.priority is not None:
            parts.append(f"priority={self.message.priority!r}")
        if self.fields.retries:
            parts.append(f"retries={self.fields.retries}")
        return f"{self.task}({', '.join(values)})  {' '.join(parts)}"


_OF_MESSAGE = frozenset({"queue", "priority", "exchange", "routing_key", "reply_to", "content_type"})
"""The options of `apply_async` that are attributes of a `Message` under the same name."""
_OF_FIELDS = {
    "task_id": "id",
    "time_limit": "time_limit_s",
    "soft_time_limit": "soft_time_limit_s",
    **{option.name: option.field for option in HEADER_OPTIONS},
    "compression": "compression",
}
"""The attribute of `RequestFields` that holds each further option, by the option's name."""


@dataclass(frozen=True)
class SandboxRun:
    """One run of a task."""

    task: str
    id: str
    state: str
    """SUCCESS, FAILURE, RETRY, IGNORED, REJECTED, SUSPENDED, REVOKED, or CRASHED if the process died during the run."""
    at: float
    """When it ended, on the sandbox's clock."""
    _call: SentMessage = field(repr=False, compare=False)

    @property
    def args(self) -> tuple[Any, ...]:
        """Positional arguments, as they were sent."""
        return self._call.args

    @property
    def kwargs(self) -> dict[str, Any]:
        """Keyword arguments, as they were sent."""
        return self._call.kwargs


class MessageMatcher:
    """A description of a message that a test expects.

    Args:
        task: The task name, or None for any task.
        args: The positional arguments, or None for any.
        kwargs: The keyword arguments, or None for any.
        options: Options as for `apply_async`. Only the given options are compared.
        tasks: The registered tasks, by name. Arguments are bound to their parameters.
    """

    def __init__(
        self,
        task: str | None,
        args: Sequence[Any] | None,
        kwargs: Mapping[str, Any] | None,
        options: Mapping[str, Any],
        tasks: Mapping[str, Any],
    ) -> None:
        self._tasks = tasks
        self._task = task
        self._args = None if args is None else tuple(args)
        self._kwargs = None if kwargs is None else dict(kwargs)
        self._options = dict(options)

    def differences(self, sent: SentMessage) -> list[str]:
        """Describe how `sent` differs from the expectation. Return an empty list if it matches."""
        found: list[str] = []
        if self._task not in (None, sent.task):
            return [f"task is {sent.task!r}"]
        if not self._has_arguments(sent):
            found.append(f"args are {sent.args!r}")
            if sent.kwargs or self._kwargs:
                found.append(f"kwargs are {sent.kwargs!r}")
        for name, wanted in self._options.items():
            actual, fits = self._compare(name, wanted, sent)
            if not fits:
                found.append(f"{name} is {actual!r}")
        return found

    def check_arguments(self) -> None:
        """Raise TypeError if no valid call of the task has the expected arguments."""
        signature = self._signature_of(self._task or "")
        try:
            signature.bind_partial(*self._args or (), **self._kwargs or {})
        except TypeError as error:
            raise TypeError(f"{self} does not fit the parameters {signature}: {error}") from None

    def _signature_of(self, name: str) -> Signature:
        try:
            return signature_of(self._tasks[name].run)
        except (KeyError, TypeError, ValueError):  # not registered, or compiled
            return _ANY_ARGUMENTS

    def _has_arguments(self, sent: SentMessage) -> bool:
        if self._args is None and self._kwargs is None:
            return True
        try:
            pairs = self._paired_arguments(self._signature_of(sent.task), sent)
        except TypeError:  # the expected or the sent arguments do not fit the task's parameters
            pairs = self._paired_arguments(_ANY_ARGUMENTS, sent)
        return all(_is_same(wanted, actual, sent) for wanted, actual in pairs)

    def _dumped_arguments(self, sent: SentMessage) -> Any:
        """Return the expected positional and keyword arguments in the form in which a call would send them.

        If the task's annotations name models, such as pydantic's, a message has plain data in place of each model. The
        expected arguments are converted in the same way, so that the two can be compared.
        """
        serializer = _serializer_of(sent).name
        args, kwargs = dump_arrays(self._tasks, sent.task, self._args or (), self._kwargs or {}, serializer)

        task = self._tasks.get(sent.task)
        models = None if task is None else task._celeriac.models()
        if models is not None:
            with suppress(EncodeError):  # a model has a matcher in a field
                return without_marks(models.dump_arguments(args, kwargs, serializer))
        return args, kwargs

    def _paired_arguments(self, signature: Signature, sent: SentMessage) -> list[tuple[Any, Any]]:
        """Return the expected and the actual value of each parameter that the expectation covers."""
        args, kwargs = self._dumped_arguments(sent)
        wanted = signature.bind_partial(*args, **kwargs)
        actual = signature.bind(*sent.args, **sent.kwargs)
        actual.apply_defaults()

        # Together, `args` and `kwargs` describe the whole call, so a parameter that they omit must have its default.
        if self._args is not None and self._kwargs is not None:
            wanted = signature.bind(*args, **kwargs)
            wanted.apply_defaults()

        # Binding leaves out an empty ``*args`` or ``**kwargs``. If the test has given that kind of argument, the
        # message must have no further ones of that kind.
        for name, parameter in signature.parameters.items():
            if parameter.kind is Parameter.VAR_POSITIONAL and self._args is not None:
                wanted.arguments.setdefault(name, ())
            if parameter.kind is Parameter.VAR_KEYWORD and self._kwargs is not None:
                wanted.arguments.setdefault(name, {})

        return [(value, actual.arguments[name]) for name, value in wanted.arguments.items()]

    def _compare(self, name: str, wanted: Any, sent: SentMessage) -> tuple[Any, bool]:
        """Return the message's value for one option, and whether it matches `wanted`.

        Times are compared as seconds from the moment of sending. Of the headers, only those in `wanted` are compared.
        """
        if name == "eta":
            name = "countdown"
        actual = sent.option(name)
        if isinstance(wanted, timedelta):
            wanted = wanted.total_seconds()
        if isinstance(wanted, datetime):
            # The test may have computed this datetime from the real clock, and not from that of the sandbox.
            wanted = aware(wanted).timestamp() - sent.caller_at
            return actual, actual is not None and abs(wanted - actual) < _NEAR_S
        if name == "headers" and isinstance(wanted, Mapping):
            return actual, all(key in actual and _is_same(value, actual[key], sent) for key, value in wanted.items())
        return actual, bool(wanted == actual)

    def __str__(self) -> str:
        parts = [] if self._args is None else [f"args={self._args!r}"]
        if self._kwargs is not None:
            parts.append(f"kwargs={self._kwargs!r}")
        parts += [f"{name}={value!r}" for name, value in self._options.items()]
        return f"{self._task or 'a task'}{' with ' if parts else ''}{', '.join(parts)}"

    def describe_sent(self, sent: Iterable[SentMessage]) -> str:
        """List the sent messages for an assertion error: those of the expected task first, with their differences."""
        near: list[str] = []
        others: list[str] = []
        for one in sent:
            if self._task in (None, one.task):
                near.append(f"  {one!r}\n      differences: {'; '.join(self.differences(one)) or 'none'}")
            else:
                others.append(f"  {one!r}")
        lines = near + others
        if not lines:
            return "Nothing was sent."
        more = [f"  ... and {len(lines) - _SHOWN_MAX} more"] if len(lines) > _SHOWN_MAX else []
        return "\n".join(["Sent messages:", *lines[:_SHOWN_MAX], *more])


def _serializer_of(sent: SentMessage) -> Serializer:
    return JSON if sent.message.content_type == ENCRYPTED else by_content_type(sent.message.content_type)


def _is_same(wanted: Any, actual: Any, sent: SentMessage) -> bool:
    """Return whether `wanted` matches the received value `actual`, allowing for serialization.

    For example, JSON turns tuples into lists and dates into text. Matchers such as `mock.ANY` and `pytest.approx` may
    appear at any depth.
    """
    if isinstance(wanted, (list, tuple)) and isinstance(actual, (list, tuple)):
        return len(wanted) == len(actual) and all(map(_is_same, wanted, actual, [sent] * len(actual)))
    if isinstance(wanted, Mapping) and isinstance(actual, Mapping):
        # JSON turns keys into text, so the expected key 1 also matches "1".
        named = {str(key) if str(key) in actual else key: value for key, value in wanted.items()}
        return named.keys() == actual.keys() and all(_is_same(named[key], actual[key], sent) for key in named)
    if wanted is actual or wanted == actual:
        return True
    serializer = _serializer_of(sent)
    try:
        return bool(serializer.loads(serializer.dumps(wanted)) == actual)
    except EncodeError:
        return False
