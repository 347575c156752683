"""Sending of unique tasks: equal calls within a period give one message.

The first sender claims a key in the state store, publishes, and then marks the key as sent. Other senders wait for that
mark, so none of them gets the id of a message that was never published. The claim of a sender that dies expires.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from celeriac.client.state import StateConnection
from celeriac.core.limits import argument_key, digest_of
from celeriac.model.errors import BackendError, BackendUnavailable
from celeriac.model.introspection import signature_of
from celeriac.model.policy import Uniqueness
from celeriac.model.ports import KvAtomic
from celeriac.model.shield import shield
from celeriac.runtime.backoff import Backoff

_CLAIM_S = 10.0
"""The lifetime of a claim, which exceeds the time that a publish takes with the default retries."""
_WAIT_MAX_S = 3 * _CLAIM_S
_POLL_FIRST_S = 0.002
_POLL_MAX_S = 0.1
_CLAIMED = b"claimed:"
_SENT = b"sent:"
_OWN_IDENTITY = ("task_id", "link", "link_error", "chain", "chord", "group_id")
"""Options of a call that others depend on. Such a call is always sent."""


def unique_key(
    uniqueness: Uniqueness, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> str | None:
    """Return the key that equal calls of `task` share, or None if this call must be sent in any case."""
    if any(options.get(name) for name in _OWN_IDENTITY):
        return None
    if uniqueness.by is not None:
        return f"unique:{task.name}:{argument_key(uniqueness.by, args, kwargs)}"
    arguments: object = (args, kwargs)
    # Arguments that do not fit the signature are compared as they were passed.
    with suppress(TypeError):
        bound = signature_of(task.run).bind(*args, **kwargs)
        bound.apply_defaults()
        arguments = bound.arguments
    return f"unique:{task.name}:{digest_of(arguments)}"


def send_once(state: StateConnection, key: str, for_s: float, task_id: str, publish: Callable[[], object]) -> str:
    """Call `publish` unless a task with this key was sent in the last `for_s` seconds.

    Args:
        state: The app's state store.
        key: The result of `unique_key`.
        for_s: Seconds in which equal calls give one task.
        task_id: The id of the message that `publish` sends.
        publish: Publishes the message. Its errors propagate.

    Returns:
        The id of the one task: `task_id`, or that of the earlier call.

    Raises:
        ImproperlyConfigured: There is no state store.
        BackendUnavailable: The state store cannot be reached. Nothing was sent.
    """
    claim = _CLAIMED + task_id.encode()
    backoff, deadline = Backoff(_POLL_FIRST_S, _POLL_MAX_S), time.monotonic() + _WAIT_MAX_S
    while time.monotonic() < deadline:
        # A time limit must not interrupt the store's connection, or leave the claim behind.
        shield.mine.enter()
        try:
            store = state.open(f"option unique_for of task {key.partition(':')[2].rpartition(':')[0]}")
            if store.add_if_absent(key, claim, _CLAIM_S):
                _publish_claimed(store, key, for_s, task_id, publish)
                return task_id
            (value,) = store.get_many([key])
        finally:
            shield.mine.leave()
        if value is not None and value.startswith(_SENT):
            return value[len(_SENT) :].decode()
        time.sleep(backoff.next_delay())
    raise BackendUnavailable(f"other senders of the same call ({key}) have not finished in {_WAIT_MAX_S:.0f} s")


def _publish_claimed(store: KvAtomic, key: str, for_s: float, task_id: str, publish: Callable[[], object]) -> None:
    claim = _CLAIMED + task_id.encode()
    # If the store fails from here on, the claim expires, and an equal call is sent once more.
    try:
        publish()
    except BaseException:
        with suppress(BackendError):
            store.compare_and_set(key, claim, None, None)
        raise
    with suppress(BackendError):
        store.set(key, _SENT + task_id.encode(), for_s)
