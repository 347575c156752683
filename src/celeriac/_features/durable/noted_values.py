"""Lets a replay skip a function that a library calls in the body, such as the output function of an agent.

Such a function may have an effect, which each replay would repeat. It cannot be a step, because it may make steps of its
own, or return an object that cannot be stored. So it runs as a part of the body, and its value is recorded as a note if
that can stand for all that the function has given to the body. A function without a note runs again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from celeriac._core.wire.codec.codec import codec_of
from celeriac._features.durable.adapters import current_durable_run
from celeriac._features.durable.branches import watch_keys
from celeriac._features.durable.drivers import ON_LOOP
from celeriac._features.durable.names import stored_name
from celeriac._features.durable.rules.entry_keys import NOTE_PREFIX
from celeriac._features.durable.rules.records import Payload, RecordedStep
from celeriac._features.durable.snapshots import Snapshot, have_same_data
from celeriac._features.durable.writer import JournalWriter

_VALUE_PREFIX = NOTE_PREFIX + "value "
"""Starts the key of such a note."""


async def run_once(name: str, function: Callable[[], Awaitable[Any]], annotation: Any, deps: object) -> Any:
    """Return the value of a function from its note, or else call it, and try to make that note.

    Args:
        name: Identifies the call in every run. Concurrent branches must not share it.
        function: The function. Its errors are not recorded.
        annotation: The type of its value.
        deps: An object in which the function may leave something for the body.
    """
    run = current_durable_run()
    if not run.has_current_checks:
        return await function()

    writer = run.writer
    key = run.branches.next_key(_VALUE_PREFIX + stored_name(name))
    if (note := writer.step(key)) is not None:
        codec = codec_of(annotation)
        return writer.decode(name, note.payload, None if codec is None else codec.load)

    started_at = run.now()
    snapshot = Snapshot(deps, reads_any_class=True)
    with watch_keys() as used_keys:
        value = await function()

    # A replay has to reach the durable calls of the function. If the body was stopped, it may have missed one of them.
    if used_keys or run.is_body_stopped or run.is_dry:
        return value

    if (path := snapshot.find_change()) is not None:
        problem = f"it has changed deps{path}; return that instead"
    elif (payload := _exact_payload(writer, value, annotation)) is None:
        problem = f"its {type(value).__name__} would not come back equal; annotate its return type"
    else:
        writer.record(key, RecordedStep("note", started_at, run.now(), payload=payload))
        await ON_LOOP.do_io(writer.save)
        return value

    if not run.is_replaying:
        run.warn(f"runs the function of {name!r} again in each replay, because {problem}, or put its effects in steps")
    return value


def _exact_payload(writer: JournalWriter, value: Any, annotation: Any) -> Payload | None:
    """Encode a value, or return None unless a replay would get an equal one of the same classes."""
    try:
        codec = codec_of(annotation)
        payload = writer.stored.encode(value, None if codec is None else codec.dump_if_fitting)
        copy = writer.try_decode(payload, None if codec is None else codec.load)
        return payload if copy == value and have_same_data(copy, value) else None
    except Exception:  # noqa: BLE001 - validators and comparisons are the user's code
        return None
