"""The part of a run's end that belongs to a chord: it is counted, and who counts the last part begins what follows.

Counting is one step in the result store, which others at the same chord see; what follows from it is committed with the
end of the run, like all that follows. A run that is repeated in between is counted once, and takes up where it was.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Protocol, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from celeriac.core.workflow.build import concatenate, ends_in_group
from celeriac.core.workflow.chords import HeaderEntry, body_starts, results_of
from celeriac.core.workflow.start import BeginChord, Handle, StartAction
from celeriac.model import states
from celeriac.model.canvas import NODES, Node
from celeriac.model.chords import Header, Part, Whole
from celeriac.model.derived_ids import DerivedIds
from celeriac.model.errors import BackendUnavailable, ChordError, EncodeError
from celeriac.model.message import Message, Record
from celeriac.model.plans import Following, NextStep, PlanBuilder
from celeriac.model.ports import Clock, Serializer
from celeriac.model.run import ChordCounter, ResultPolicy
from celeriac.wire.chords import decode_part, decode_saved_group, encode_part, encode_saved_group
from celeriac.wire.plans import bookmark_of
from celeriac.wire.result_formats import ResultFormats
from celeriac.wire.signatures import iter_task_ids, node_of

R = TypeVar("R")

_AGAIN_FIRST_S = 0.1
_AGAIN_LAST_S = 5.0
_CHORD_S_MIN = 30 * 24 * 3600.0
"""So long a chord may take, however soon results expire: workers may be down for days, and a part may begin at a later
date. A chord that has ended is removed in any case."""
_UNAVAILABLE_S_MAX = 300.0
"""So long a run that is over waits for the result store; then it goes back to its queue, and is run again."""


class Around(Protocol):
    """What the workflows of one process share: `worker.env.Env` has it."""

    @property
    def results(self) -> ResultPolicy:
        """How results are written."""
        ...

    @property
    def serializer(self) -> Serializer:
        """That of results."""
        ...

    @property
    def accept(self) -> frozenset[str]:
        """Content types that messages may have."""
        ...

    @property
    def clock(self) -> Clock:
        """The clock."""
        ...

    @property
    def counter(self) -> ChordCounter | None:
        """Counts the parts of chords; None: the result store of the task's app."""
        ...


class Joiner(Protocol):
    """What a chord is ended by: a workflow at its end (`worker.advance.Workflow`)."""

    @property
    def env(self) -> Around:
        """What it shares with others."""
        ...

    def count(self, part: Part) -> Whole | None:
        """As `model.joining.Joins`."""
        ...

    def binder(self, end: str) -> PlanBuilder | None:
        """What makes plans of what follows; None if all of it travels."""
        ...

    def open(self, following: Following) -> Next:
        """The next step. Raises DecodeError, BackendUnavailable."""
        ...

    def behind(self, following: Following) -> Sequence[Any]:
        """All that follow, as signatures, as far as it can be told."""
        ...

    def messages_of(self, begun: Iterable[StartAction]) -> list[Message]:
        """What is to be sent. Raises CeleriacError."""
        ...

    def body_failed(self, place: Place, error: BaseException) -> Iterator[Record | Message]:
        """Records for all who wait for a body that is not run, or for what follows it, and its error callbacks."""
        ...


class Place(Struct, frozen=True):
    """Where in a chord a task is."""

    task_id: str
    group_id: str
    index: int | None
    following: Following
    """The body, and all that follows it, in reverse order."""
    reply_to: str = ""


class Next(Struct, frozen=True):
    """What is next of what follows."""

    node: Node
    rest: Following
    passed: tuple[str, ...] = ()
    """Pages of plans that nobody needs once it is sent."""


class End(Struct, frozen=True):
    """How a part of a chord has ended."""

    place: Place
    state: str
    value: Any
    """The result, or the exception."""
    failed_id: str = ""
    """The task that has failed; empty: the part itself."""


def place_of(task_id: str, group_id: str, index: object, chord: Any, reply_to: str = "") -> Place:
    """The place that a message or a signature names. Raises DecodeError for a body that cannot be understood."""
    following: Following = (chord,)
    if bookmark_of(chord) is None:  # else its page is read when the header has ended, by one alone
        body = node_of(chord)
        following = (body,)
        if "chain" in body.options:
            rest: Sequence[Any] = body.options["chain"] or ()
            options = {name: value for name, value in body.options.items() if name != "chain"}
            following = (*rest, replace(body, options=options))
    return Place(task_id, group_id, index if isinstance(index, int) else None, following, reply_to)


def next_of(following: Following, turn: Callable[[Following], NextStep]) -> Next:
    """The next step, with so much of what follows it as must be known when it begins: what ends in a group is joined by
    what is next. Other clients may not have put this together. Raises DecodeError, and what `turn` raises."""
    turned = turn(following)
    node, rest, passed = _node(turned.step), turned.rest, turned.passed
    while rest and ends_in_group(node):
        turned = turn(rest)
        node, rest, passed = concatenate(node, _node(turned.step)), turned.rest, (*passed, *turned.passed)
    return Next(node, rest, passed)


def _node(step: Any) -> Node:
    return step if isinstance(step, NODES) else node_of(step)


def lost_places(signatures: Iterable[Any], reply_to: str) -> Iterator[Place]:
    """The parts of chords among tasks that will not run: whoever waits for them there must be told."""
    for signature in signatures:
        for task_id, options in iter_task_ids(signature):
            chord, group_id = options.get("chord"), options.get("group_id")
            if isinstance(chord, Mapping) and isinstance(group_id, str):
                with suppress(Exception):  # it cannot be told what follows, so nothing does
                    yield place_of(task_id, group_id, options.get("group_index"), chord, reply_to)


def joined(joiner: Joiner, ends: Iterable[End]) -> Iterator[Record | Message]:
    """Count that these parts have ended so; what follows where one was the last.

    Raises BackendUnavailable if it could not be counted for a long time: nothing follows then, and the run must be
    repeated.
    """
    waiting, seen = deque(ends), set[tuple[str, str]]()
    while waiting:
        end = waiting.popleft()
        place = end.place
        if (place.group_id, place.task_id) in seen:
            continue
        seen.add((place.group_id, place.task_id))
        part = _part(joiner, end)
        whole = patiently(partial(joiner.count, part))
        if whole is None:
            continue
        new_id = DerivedIds(place.task_id, "JOINED")
        try:
            results, body = _results(joiner, whole), joiner.open(place.following)
            binder = joiner.binder("JOINED")
            begun = body_starts(body.node, results, new_id, place.reply_to, body.rest or None, binder)
        except BackendUnavailable:
            raise
        except Exception as exc:  # noqa: BLE001 - told as what became of the body
            error: BaseException = exc if isinstance(exc, ChordError) else ChordError(f"Join error: {exc!r}")
        else:
            try:
                messages = joiner.messages_of(begun)
            except Exception as exc:  # noqa: BLE001 - as above
                error = ChordError(f"Callback error: {exc!r}")
            else:
                yield from messages
                continue
        yield from joiner.body_failed(place, error)
        # It may have been a part of a chord itself, which would wait for it for ever.
        outer = lost_places(joiner.behind(place.following), place.reply_to)
        waiting.extend(End(place, states.FAILURE, error) for place in outer)


def patiently(do: Callable[[], R]) -> R:
    """Do something in the result store, however long it is away, within reason. Raises BackendUnavailable."""
    ends_at, pause_s = time.monotonic() + _UNAVAILABLE_S_MAX, _AGAIN_FIRST_S
    while True:
        try:
            return do()
        except BackendUnavailable:
            if time.monotonic() + pause_s > ends_at:
                raise
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, _AGAIN_LAST_S)


def _part(joiner: Joiner, end: End) -> Part:
    place, task_id = end.place, end.failed_id or end.place.task_id
    try:
        entry = encode_part(task_id, end.state, end.value, joiner.env.serializer)
    except Exception as exc:  # noqa: BLE001 - serializers call user code; the others' results must not be lost by it
        told = exc if isinstance(exc, EncodeError) else EncodeError(str(exc))
        entry = encode_part(task_id, states.FAILURE, told, joiner.env.serializer)
    return Part(place.group_id, place.task_id, place.index, entry, joiner.env.results.expires_s)


def _results(joiner: Joiner, whole: Whole) -> list[Any]:
    written = joiner.env.serializer.name
    formats = ResultFormats(written, joiner.env.accept | {written})
    entries = [HeaderEntry(*decode_part(entry, formats)) for entry in whole.entries]
    return results_of(entries, decode_saved_group(whole.saved, formats) if whole.saved else None)


def chord_life_s(expires_s: float | None) -> float | None:
    """How long a chord may take where results expire so."""
    return None if expires_s is None else max(expires_s, _CHORD_S_MIN)


def header_of(join: BeginChord, serializer: Serializer, expires_s: float | None) -> Header:
    """What the result store must know of a chord that begins, where results expire so."""
    saved = b"" if join.header is None else encode_saved_group(_tree_of(join.header), serializer)
    return Header(join.group_id, join.size, saved, chord_life_s(expires_s))


def _tree_of(handle: Handle) -> tuple[Any, Any]:
    """The ids of results, without what was before them."""
    return (handle.id, None), None if handle.members is None else [_tree_of(member) for member in handle.members]
