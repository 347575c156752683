"""The output stream of a task, as bounded text."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec import Struct

from celeriac._core.wire.saferepr import saferepr
from celeriac.console.cluster import Cluster
from celeriac.console.endpoint import Name, query
from celeriac.operations.tasks.result_text import TEXT_CHARS_MAX
from celeriac.result import StreamEvent

_EVENTS_MAX = 10_000


class _Part(Struct, omit_defaults=True):
    """Consecutive values of one source, or the reason for a gap."""

    source: str = ""
    text: str = ""
    gap: str = ""


@query("task/output")
def output(cluster: Cluster, id: Name) -> dict[str, Any]:  # noqa: A002 - a key of the request
    """Return the end of a task's output, without the values that a repeated attempt has discarded."""
    reader = cluster.operations.results.stream(id, decrypts=False)
    events = reader.read()
    discarded = {offset for event in events for offset in event.discarded}
    kept_events = [
        event for event in events if event.kind == "gap" or (event.kind == "value" and event.offset not in discarded)
    ]
    parts, is_cut = _last_parts(kept_events)
    return {"parts": parts, "is_cut": is_cut, "state": reader.state, "is_finished": reader.is_finished}


def _last_parts(events: Sequence[StreamEvent]) -> tuple[list[_Part], bool]:
    """Return the last parts that fit the page, and whether there is more."""
    newest_first: list[_Part] = []
    chars_left = TEXT_CHARS_MAX
    for event in reversed(events[-_EVENTS_MAX:]):
        part = _part_of(event)
        later_part = newest_first[-1] if newest_first else None

        chars_left -= len(part.text)
        if chars_left < 0:
            # The part is too long by that many characters, and keeps its end.
            part.text = part.text[-chars_left:]

        if later_part is not None and (later_part.source, later_part.gap) == (part.source, part.gap):
            later_part.text = part.text + later_part.text
        else:
            newest_first.append(part)

        if chars_left < 0:
            break
    return newest_first[::-1], chars_left < 0 or len(events) > _EVENTS_MAX


def _part_of(event: StreamEvent) -> _Part:
    if event.kind == "gap":
        return _Part(gap=event.value)
    if isinstance(event.value, str):
        return _Part(event.source, event.value)
    return _Part(event.source, f"{saferepr(event.value, TEXT_CHARS_MAX)}\n")
