"""Encoding of plans, the stored remainders of long workflows.

A plan is stored as pages of signatures, written with a message serializer. A message refers to the rest of a plan with
a cursor among its signatures: ``{"task": "celeriac.plan", "celeriac_plan": {...}}``.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import datetime
from itertools import islice
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from celeriac.model.canvas import Node
from celeriac.model.derived_ids import DerivedIds, in_same_block, is_derived, is_from_seed
from celeriac.model.errors import DecodeError
from celeriac.model.plans import FollowingSteps, PlanPage
from celeriac.model.ports import Serializer
from celeriac.wire.headers import aware
from celeriac.wire.serialization.serializers import load_body
from celeriac.wire.signatures import iter_task_ids, plain

PREFIX = "celeriac-plan-"
"""The prefix of all page keys."""
MARK = "celeriac_plan"
_TASK = "celeriac.plan"
"""A task name that is never registered. A worker without cursor support sends the cursor as a task, which is
parked, so the rest of the workflow is not lost silently.
"""
_STEPS_PER_PAGE = 32
_PAGE_BYTES_MAX = 256 * 1024
"""Larger pages are split, because every process that runs a step reads its whole page."""
_NAMED_MAX = 16
"""Maximum number of non-sequential task ids in a cursor."""
_PARTS_MAX = 8
"""Maximum number of chord header tasks at the end of a plan that a cursor records in case the pages are lost."""
KEEP_S = 30 * 24 * 3600
"""Seconds that a plan is kept after its last use, in addition to the known delays of its steps."""


class PlanCursor(Struct, frozen=True, omit_defaults=True):
    """A position in a plan, which represents all steps from there on."""

    plan: str
    pages: int
    """The total number of pages."""
    first: str
    """The first of the sequential task ids. Its task may already have started."""
    last: str
    """The last of the sequential task ids."""
    keep_s: int
    until: int
    """The POSIX time at which the pages expire unless they are renewed."""
    seed: str = ""
    """Gives the ids between `first` and `last`. Empty if the writer of the plan did not have it."""
    page: int = 0
    line: int = 0
    named: tuple[str, ...] = ()
    """The task ids that `seed` does not give; only the last few if there are many."""
    parts: tuple[dict[str, Any], ...] = ()
    """The options of the plan's final tasks that belong to a chord header."""

    @property
    def key(self) -> str:
        """The key of the current page."""
        return f"{PREFIX}{self.plan}-{self.page}"

    @property
    def keys(self) -> list[str]:
        """The keys of the current page and all later pages."""
        return [f"{PREFIX}{self.plan}-{page}" for page in range(self.page, self.pages)]

    def to_signature(self) -> dict[str, Any]:
        """Return the cursor as a signature dict for a message."""
        return {"task": _TASK, MARK: msgspec.to_builtins(self)}


def cursor_of(follower: Any) -> PlanCursor | None:
    """Return the cursor in a signature, or None for other signatures. Raise `DecodeError` if it is invalid."""
    if type(follower) is not dict or MARK not in follower:
        return None
    try:
        cursor = msgspec.convert(follower[MARK], PlanCursor)
    except (msgspec.ValidationError, RecursionError) as exc:
        raise DecodeError(f"the reference to the rest of the workflow cannot be read: {exc}") from None
    if not 0 <= cursor.page < cursor.pages or cursor.line < 0 or cursor.keep_s < 1:
        raise DecodeError("the reference to the rest of the workflow names an invalid page")
    return cursor


def advance_cursor(cursor: PlanCursor, step: Any, page: int, line: int) -> PlanCursor:
    """Return the cursor for the position after `step`, which is being sent."""
    ids = [] if MARK in step else [task_id for task_id, _ in iter_task_ids(step)]
    counted = [task_id for task_id in ids if in_same_block(task_id, cursor.last)]
    return replace(cursor, page=page, line=line, first=max(counted, default=cursor.first))


class PlanEncoder:
    """A `PlanBuilder` that encodes the rest of a workflow as pages.

    Args:
        ids: The generator of the ids of the steps, which also names the plans.
        serializer_of: A function that returns the serializer of a node's message, used for the steps after it.
        now: The current POSIX time.
        steps_min: The minimum number of steps that is stored as a plan.
    """

    def __init__(
        self, ids: DerivedIds, serializer_of: Callable[[Node], Serializer], now: float, steps_min: int
    ) -> None:
        self._ids = ids
        self._plans = 0
        self._serializer_of = serializer_of
        self._now = now
        self.steps_min = steps_min
        self.pages: dict[str, PlanPage] = {}

    def bind(self, following: FollowingSteps, first: Node) -> FollowingSteps:
        """Replace the following steps with a cursor, and add their pages to `pages` for the caller to store."""
        if len(following) == 1 and cursor_of(following[0]) is not None:
            return following
        steps = [plain(each) for each in reversed(following)]
        serializer = self._serializer_of(first)
        plan = self._ids.plan_id(self._plans)
        self._plans += 1
        keep_s = KEEP_S + math.ceil(self._delay_s(plain(first)) + sum(map(self._delay_s, steps)))
        waiting = deque(steps[at : at + _STEPS_PER_PAGE] for at in range(0, len(steps), _STEPS_PER_PAGE))
        count = 0
        while waiting:
            lines = waiting.popleft()
            data = encode_page(serializer, plan, count, lines)
            if len(data) > _PAGE_BYTES_MAX and len(lines) > 1:
                half = len(lines) // 2
                waiting.extendleft((lines[half:], lines[:half]))
                continue
            self.pages[f"{PREFIX}{plan}-{count}"] = PlanPage(data, keep_s)
            count += 1
        ids = _ids_of(steps, self._ids.seed)
        until = math.floor(self._now + keep_s)
        parts = _parts_of(steps[-1])
        cursor = PlanCursor(
            plan,
            pages=count,
            first=ids.first,
            last=ids.last,
            seed=ids.seed,
            keep_s=keep_s,
            until=until,
            named=ids.named,
            parts=parts,
        )
        return (cursor.to_signature(),)

    def _delay_s(self, step: Mapping[str, Any]) -> float:
        """Return the start delay in seconds that a step's options specify."""
        return max((self._delay_of(options) for _, options in iter_task_ids(step)), default=0.0)

    def _delay_of(self, options: Mapping[str, Any]) -> float:
        countdown = options.get("countdown")
        eta = options.get("eta")
        if isinstance(eta, datetime):
            return max(0.0, aware(eta).timestamp() - self._now)
        return max(0.0, float(countdown)) if isinstance(countdown, (int, float)) else 0.0


class _PlanIds(Struct, frozen=True):
    """The fields of a `PlanCursor` that name its tasks."""

    first: str
    last: str
    seed: str
    named: tuple[str, ...]


def _ids_of(steps: Sequence[Any], own_seed: str) -> _PlanIds:
    """Return the range of sequential ids that ends last, and the ids outside it."""
    ids: list[str] = []
    seeds = [own_seed]
    for step in steps:
        cursor = cursor_of(step)
        if cursor is not None:
            ids += (cursor.first, cursor.last, *cursor.named)
            seeds.append(cursor.seed)
        else:
            ids += (task_id for task_id, _ in iter_task_ids(step))
    last = next(filter(is_derived, reversed(ids)), ids[-1] if ids else "")
    seed = next((each for each in seeds if is_from_seed(last, each)), "")
    counted = [task_id for task_id in ids if in_same_block(task_id, last)] or [last]
    known = set(counted) if seed or len(counted) == 1 else set()
    named = tuple(task_id for task_id in ids if task_id not in known)
    return _PlanIds(first=min(counted), last=max(counted), seed=seed, named=named[-_NAMED_MAX:])


def _parts_of(step: Any) -> tuple[dict[str, Any], ...]:
    """Return the options of the tasks in the last step that belong to a chord header."""
    cursor = cursor_of(step)
    if cursor is not None:
        return cursor.parts
    parts = ({name: options[name] for name in _CHORD_OPTIONS if name in options} for _, options in iter_task_ids(step))
    return tuple(islice((part for part in parts if part.get("chord") is not None), _PARTS_MAX))


_CHORD_OPTIONS = ("task_id", "group_id", "group_index", "chord", "reply_to")


def encode_page(serializer: Serializer, plan: str, number: int, lines: Sequence[Any]) -> bytes:
    """Encode a page with its plan id and number, so that signed pages cannot be swapped. May raise `EncodeError`."""
    head = f"{serializer.content_type} {serializer.content_encoding}\n"
    return head.encode("ascii") + serializer.dumps([plan, number, lines])


def decode_page(data: bytes, cursor: PlanCursor, accept: Collection[str]) -> Sequence[Any]:
    """Return the signatures on a cursor's page. May raise `DecodeError` or `ContentDisallowed`."""
    head, _, body = data.partition(b"\n")
    content_type, _, encoding = head.decode("ascii", "replace").partition(" ")
    decoded = load_body(body, content_type, encoding, compression=None, accept=accept)
    is_triple = isinstance(decoded, (list, tuple)) and len(decoded) == 3
    plan, page, lines = decoded if is_triple else (None, None, None)
    if not isinstance(lines, (list, tuple)):
        raise DecodeError("a stored workflow page is not in the form [plan, number, signatures]")
    if plan != cursor.plan or page != cursor.page or not 0 <= cursor.line < len(lines):
        raise DecodeError("a stored workflow page does not match its reference")
    return lines
