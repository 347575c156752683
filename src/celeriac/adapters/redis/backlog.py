"""`Backlog` for Redis: the due set of a queue, then its lists, which also hold delayed messages, and its lanes.

A scan reads these parts of a queue in that order, with one list for each level.

An index into a list changes whenever a worker takes a message. A cursor therefore has the checksum of the last message
that was read, which is looked for around its old index.

Removing a message takes time in proportion to its distance from the nearer end of the list. If many are far from both
ends, the list is *rotated* instead: each call of `change` handles the messages at the front, and moves those that stay
to the back. The rotation ends when the first message that was moved is at the front again.
"""

from __future__ import annotations

import re
import secrets
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from functools import partial
from hashlib import sha1
from itertools import compress, filterfalse
from typing import Any, NamedTuple, cast

import msgspec
from msgspec.structs import replace

from celeriac._core.model.ids import created_at
from celeriac._core.model.message import WaitingState
from celeriac._core.model.ports.backlog import (
    DELAYED_SEARCH_MAX,
    SEEK_RANGE,
    Backlog,
    Change,
    QueueMeasure,
    ScannedMessage,
    ScanPage,
)
from celeriac._core.wire.envelope import decode_envelope, encode_envelope, with_counters
from celeriac.adapters.base.backlog import (
    LOOK_BYTES_MAX,
    REQUEST_BYTES_MAX,
    Index,
    PagePart,
    change_in_parts,
    decode_cursor,
    encode_cursor,
    id_order,
    limit_per_queue,
    spread,
    text_in_all,
)
from celeriac.adapters.redis.client.scripts import script
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.client.transport import Argument, Command
from celeriac.adapters.redis.keys import HIGH_LEVEL, RedisKeys, sent_at_of
from celeriac.adapters.redis.lanes import RedisLanes, Stored, has_entry, with_entry
from celeriac.adapters.redis.placeholders import is_placeholder
from celeriac.adapters.redis.ranges import is_cut_short, read_list

DEEP_FROM = 20_000
"""The distance from both ends of a list at which removals become slow."""
_DEEP_REMOVALS_MAX = 10
_SLACK = 100
"""How far a message is expected to move between two requests."""
_SEARCH_CHUNK = 500
_TEXT_CHUNK = SEEK_RANGE - _SLACK
_NEWEST_SEARCHED = 2 * _TEXT_CHUNK
"""Few, because a long list has mostly ready messages, and would slow down each revocation."""
_SAMPLE_RUN = 20
"""A sample reads this many neighbours at a time, because each read walks to its position."""
_ARRIVALS_MAX = 100_000
_IN_DUE_SET = (-1, -1)
_IN_LANES = (-2, -2)
"""What ``change_waiting.lua`` gets in place of the bounds in a list."""
_lanes_cursor = re.compile(r"lanes,((?:[0-9a-f]{2}){0,300})").fullmatch
"""In the lanes, a cursor has the last entry that was read."""


class _Cursor(NamedTuple):
    """A position in the due set or in a list. The meaning of `position` and `last` depends on which of them it is."""

    part: Index = 0
    """0 for the due set, else the number of the list."""
    position: float = 0
    """In the due set, the due time of the last message read. In a list, the number of messages up to that one."""
    last: Index = 0
    """In the due set, the sequence number of the last message read. In a list, its checksum, or 0 for none.

    In a rotation, it is the checksum of the first message that was rotated, whose return to the front ends it.
    """
    deep: Index = 0
    """The number of slow removals so far, which are those more than `DEEP_FROM` from both ends of the list."""
    to_rotate: Index = 0
    """0 outside a rotation. In a rotation, the most messages that may still be read.

    This ends the rotation if a worker takes the message whose return would have ended it.
    """


class _Found(NamedTuple):
    stored: bytes
    """The element of the list, the member of the due set, or the entry in the lanes."""
    raw: bytes
    """The envelope, which is the message in its stored JSON form."""
    level: int
    view: ScannedMessage

    def is_task_in(self, state: WaitingState | None) -> bool:
        return state in {None, self.view.state} and not is_placeholder(self.raw)


class RedisBacklog(Backlog):
    """The `Backlog` operations for one store. Thread-safe."""

    def __init__(self, shared: SharedRedisConnection, keys: RedisKeys) -> None:
        self._shared = shared
        self._keys = keys
        self._lanes = RedisLanes(shared, keys)

    def scan(self, queue: str, state: WaitingState | None, cursor: str | None, limit: int) -> ScanPage:
        """Return the next messages after `cursor`."""
        in_lanes = self._read_lanes(queue, state, cursor, limit)
        if in_lanes is not None:
            entries, after = in_lanes
        else:
            _, entries, after = self._read(queue, state, cursor, limit)
        views = [each.view for each in entries if each.is_task_in(state)]
        return ScanPage(views, after, len(entries) - len(views))

    def change(
        self, queue: str, state: WaitingState | None, cursor: str | None, limit: int, change: Change
    ) -> ScanPage:
        """Change the next messages after `cursor`."""
        return change_in_parts(partial(self._change_part, queue, state, change), cursor, limit)

    def _change_part(
        self, queue: str, state: WaitingState | None, change: Change, cursor: str | None, limit: int
    ) -> PagePart:
        in_lanes = self._read_lanes(queue, state, cursor, limit)
        if in_lanes is not None:
            entries, after = in_lanes
            page = ScanPage(self._apply(queue, None, 0, _choose(entries, state, change), change), after)
        else:
            start, entries, after = self._read(queue, state, cursor, limit)
            page = self._change_entries(queue, state, change, (start, entries, after))
        return PagePart(page, _left_of(limit, entries))

    def _change_entries(
        self, queue: str, state: WaitingState | None, change: Change, read: tuple[_Cursor, list[_Found], str | None]
    ) -> ScanPage:
        """Change the entries that `_read` has returned."""
        start, entries, after = read
        chosen = _choose(entries, state, change)
        if not start.part:
            return ScanPage(self._apply(queue, start, len(entries), chosen, change), after)

        # The cursor is in a list. After too many slow removals, change nothing, and start a rotation at its front.
        if chosen and start.position > DEEP_FROM:
            length = self._shared.call("LLEN", self._list(queue, start))
            if length - start.position > DEEP_FROM:
                start = start._replace(deep=start.deep + len(chosen))
            if start.deep > _DEEP_REMOVALS_MAX:
                return ScanPage([], encode_cursor(*_Cursor(start.part, to_rotate=2 * length)))

        changed = self._apply(queue, start, len(entries), chosen, change)
        gone = {each.stored for each, _ in chosen}
        kept = [each for each in entries if each.stored not in gone]
        has_all = len(changed) == len(chosen)

        if start.to_rotate and entries:
            after = self._rotate(queue, start, kept, len(changed), has_all)
        elif chosen:
            # The cursor advances past the kept messages only if all chosen ones were changed. A message that the script
            # did not find was either claimed or has moved too far, and reading the same range again tells which.
            # Messages that were made ready are now at the front of the list, so the position grows by their number.
            if kept and has_all:
                start = start._replace(position=start.position + len(kept), last=_checksum(kept[-1].raw))
            after = encode_cursor(*start._replace(position=start.position + len(changed) * change.makes_ready))
        return ScanPage(changed, after)

    def seek(self, queue: str, state: WaitingState, task_id: str) -> str | None:
        """Return a cursor shortly before the likely position of a task, or None.

        A task id contains its time of creation, and messages are stored roughly in that order. The longest lanes, and
        then the longest list, are therefore bisected by those times.
        """
        if state == "ready" and (entry := self._lanes.find_entry(queue, task_id)):
            return f"lanes,{entry[:-1].hex()}"  # a prefix sorts shortly before the entry

        lists = self._keys.lists_of(queue)
        lengths = self._shared.call_many([("LLEN", key) for key in lists])
        at = created_at(task_id)
        part = lengths.index(max(lengths))
        if at is None or not lengths[part]:
            return None

        def order_at(index: int) -> tuple[float, str]:
            found = decode_envelope(self._shared.call("LINDEX", lists[part], -index - 1) or b"", queue).message.id
            return id_order(found)

        index = bisect_left(range(0, lengths[part], _SLACK), (at, task_id), key=order_at) * _SLACK
        return encode_cursor(*_Cursor(part + 1, max(0, index - 2 * _SLACK)))

    def seek_delayed(self, ids: Sequence[str]) -> Sequence[tuple[str, str]]:
        """Return pairs of a queue and a cursor near which delayed messages with these ids may be.

        The newest messages of each list are searched first, and then those of the due set that are due next. Workers
        move delayed messages from the lists to the due set, so this order does not miss one that moves meanwhile.
        """
        keys = self._keys
        text = text_in_all(ids)
        queues = self._shared.names_in(keys.queues)
        in_use = self._shared.call_many([("EXISTS", keys.due(queue), *keys.lists_of(queue)) for queue in queues])
        return [
            (queue, encode_cursor(*cursor))
            for queue in compress(queues, in_use)
            for cursor in (*self._search_lists(queue, text), *self._search_due_set(queue, text))
        ]

    def _search_lists(self, queue: str, text: bytes) -> Iterator[_Cursor]:
        lists = self._keys.lists_of(queue)
        lengths = self._shared.call_many([("LLEN", key) for key in lists])
        for part, (key, length) in enumerate(zip(lists, lengths, strict=True), 1):
            for position in self._search(key, "list", range(length)[-_NEWEST_SEARCHED:], text):
                yield _Cursor(part, max(0, position - _SLACK))

    def _search_due_set(self, queue: str, text: bytes) -> Iterator[_Cursor]:
        key = self._keys.due(queue)
        due_count, size = self._shared.call_many([("ZCOUNT", key, "-inf", self._shared.server_time()), ("ZCARD", key)])
        for score, digits in self._search(key, "due", range(due_count, size)[:DELAYED_SEARCH_MAX], text):
            yield _Cursor(0, float(score), max(0, int(digits, 16) - 1))

    def _search(self, key: str, kind: str, indexes: range, text: bytes) -> Iterator[Any]:
        """Yield the matches of ``find_text.lua``. Each chunk has its own requests, so that others are served in between."""
        for first in indexes[::_TEXT_CHUNK]:
            position = first
            end = first + _TEXT_CHUNK
            while position < min(end, indexes.stop):
                arguments: list[Argument] = [kind, position, end - position, REQUEST_BYTES_MAX, text]
                read_count, match = self._shared.eval(script("find_text"), [key], arguments)
                if match is not None:
                    yield match
                if match is not None or not read_count:
                    break
                position += read_count

    def queues_held_up_by(self, ids: Sequence[str]) -> Sequence[str]:
        """Return the queues that have lanes."""
        queues = self._shared.names_in(f"{self._keys.own_prefix}queues-with-lanes")
        return [queue for queue in queues if self._shared.call("EXISTS", self._keys.lanes(queue).entries)]

    def sample(self, queue: str, state: WaitingState, size: int, total: int) -> Sequence[ScannedMessage]:
        """Return the messages in this state from runs that are spread over the due set, the lists and the lanes."""
        due = self._keys.due(queue)
        now = self._shared.server_time()
        lists = self._keys.lists_of(queue)
        sizes: list[Command] = [*(("LLEN", key) for key in lists), ("ZCARD", self._keys.lanes(queue).entries)]
        is_due, in_set, *lengths = self._shared.call_many([("ZCOUNT", due, "-inf", now), ("ZCARD", due), *sizes])

        first, last = (0, is_due) if state == "ready" else (is_due, in_set)
        # The parts are the due set, then each list, and last the lanes. Each gets its share of the sample.
        counts = [last - first, *(lengths if total > last - first else ())]

        entries: list[_Found] = []
        for part, count in enumerate(counts):
            share = round(size * count / max(1, sum(counts)))
            if not part:
                reads: list[Command] = [
                    ("ZRANGE", due, first + i, first + i, "WITHSCORES") for i in spread(count, share)
                ]
                entries += [each for reply in self._shared.call_many(reads) for each in _due_entries(queue, reply, now)]
                continue

            if part > len(lists):
                entries += _lane_entries(queue, self._lanes.at_ranks(queue, spread(count, share)), now)
                continue

            run = _SAMPLE_RUN if count > DEEP_FROM else 1
            reads = [
                ("LRANGE", lists[part - 1], i * run, (i + 1) * run - 1) for i in spread(count // run, share // run)
            ]
            # Deep reads go one at a time, so that the server can serve other clients in between.
            replies = [self._shared.call(*read) for read in reads] if run > 1 else self._shared.call_many(reads)
            entries += self._list_entries(queue, _Cursor(part), [raw for reply in replies for raw in reply], now)
        return [each.view for each in entries if each.is_task_in(state)]

    def fronts(self, queue: str) -> Sequence[ScannedMessage]:
        """Return the first ready message of the due set, of each list, and of the next lane of each priority."""
        self._keys.check(queue)
        now = self._shared.server_time()
        lists = self._keys.lists_of(queue)
        reads: list[Command] = [("LINDEX", key, -1) for key in lists]
        reads += [("ZRANGE", self._keys.due(queue), 0, 0, "WITHSCORES"), ("EXISTS", self._keys.lanes(queue).ready)]
        *firsts, due, has_lanes = self._shared.call_many(reads)

        found = [each.view for each in _due_entries(queue, due, now) if each.view.state == "ready"]
        for key, first in zip(lists, firsts, strict=True):
            views = [_view(first, queue, None, now, "")] if first else []
            if views and (views[0].state == "delayed" or is_placeholder(first)):  # no worker has put it aside yet
                raws = filterfalse(is_placeholder, read_list(self._shared, key, 0, _SLACK))
                views = [_view(raw, queue, None, now, "") for raw in raws]
            found += [view for view in views if view.state == "ready"][:1]

        if has_lanes:
            stored = [each for level in self._keys.lane_levels for each in self._lanes.in_turn(queue, level, 1)]
            found += [each.view for each in _lane_entries(queue, stored, now)]
        return found

    def next_tasks(self, queues: Sequence[str], limit: int) -> set[str]:
        """Return the names of the tasks that come next in these queues."""
        keys = self._keys
        keys_by_queue = {
            queue: (keys.due(queue), keys.lanes(queue).entries, keys.lanes(queue).ready, *keys.lists_of(queue))
            for queue in queues
        }
        filled = list(
            compress(keys_by_queue, self._shared.call_many([("EXISTS", *each) for each in keys_by_queue.values()]))
        )
        texts: set[bytes] = set()
        for queue in filled:  # one request each, so that the server serves others in between
            sizes = limit_per_queue(limit, len(filled)), LOOK_BYTES_MAX, len(keys.levels)
            names = [*keys_by_queue[queue], *keys.turns(queue)]
            texts.update(self._shared.eval(script("next_tasks"), names, [*sizes, *keys.lane_levels]))
        return set(map(_task_name, texts))

    def measure(self, queue: str, mark: object = None) -> QueueMeasure:
        """Count the waiting messages, and those that have arrived since the call that returned `mark`.

        The mark holds the newest message of each list, or b"" for an empty list. Senders push at the index 0, so the
        index that such a message has now is the number of messages that have arrived after it.
        """
        keys = self._keys
        marks = cast("list[bytes]", mark) or [b""] * len(keys.levels)
        waiting, in_lanes, *lists = self._shared.eval(
            script("measure"),
            [keys.due(queue), *keys.lists_of(queue)],
            [_ARRIVALS_MAX, *marks, keys.lanes(queue).ready],
        )
        if in_lanes:  # their messages leave in another order than they came
            return QueueMeasure(waiting, None, None)

        # All messages of a list that was empty at the last call are new. An index of -1 means that the marked message
        # was not found, so that the number of arrivals is unknown.
        counts = [index if before else length for before, (length, _, index) in zip(marks, lists, strict=True)]
        return QueueMeasure(
            waiting, sum(counts) if any(marks) and -1 not in counts else None, [last for _, last, _ in lists]
        )

    def _list(self, queue: str, cursor: _Cursor) -> str:
        return self._keys.list_of(queue, self._keys.levels[cursor.part - 1])

    def _read_lanes(
        self, queue: str, state: WaitingState | None, cursor: str | None, limit: int
    ) -> tuple[list[_Found], str | None] | None:
        """Return the entries that follow a cursor in the lanes and the next cursor, or None for any other cursor."""
        found = _lanes_cursor(cursor or "")
        if found is None:
            return None
        stored, last = ([], None) if state == "delayed" else self._lanes.read(queue, bytes.fromhex(found[1]), limit)
        return _lane_entries(queue, stored, self._shared.server_time()), f"lanes,{last.hex()}" if last else None

    def _next_part(self, queue: str, part: int) -> str | None:
        """Return the cursor at the beginning of the part after this one, or None."""
        if part < len(self._keys.levels):
            return encode_cursor(*_Cursor(part + 1))
        return "lanes," if self._shared.call("EXISTS", self._keys.lanes(queue).ready) else None

    def _read(
        self, queue: str, state: WaitingState | None, cursor: str | None, limit: int
    ) -> tuple[_Cursor, list[_Found], str | None]:
        """Return the present position of `cursor`, the entries that follow it in one key, and the next cursor."""
        now = self._shared.server_time()
        levels = len(self._keys.levels)
        start = decode_cursor(cursor, _Cursor) if cursor else _Cursor(position=now if state == "delayed" else 0)

        entries: list[_Found] = []
        is_last = True
        if not start.part:
            arguments: list[Argument] = [limit, REQUEST_BYTES_MAX, repr(start.position), f"{start.last:x}"]
            entries = _due_entries(
                queue, self._shared.eval(script("read_due"), [self._keys.due(queue)], arguments), now
            )
            has_ended = len(entries) < limit and not is_cut_short(each.stored for each in entries)
            is_last = has_ended or (state == "ready" and entries[-1].view.state == "delayed")
        elif start.part <= levels:
            start, raws, is_last = self._read_list(self._list(queue, start), start, limit)
            entries = self._list_entries(queue, start, raws, now)

        if not is_last:
            return start, entries, entries[-1].view.cursor if entries else encode_cursor(*start)
        return start, entries, self._next_part(queue, start.part)

    def _read_list(self, key: str, start: _Cursor, limit: int) -> tuple[_Cursor, list[bytes], bool]:
        """Return the present position of `start`, the messages after it, and whether they are the last.

        Positions count from the front, where workers take messages, so the last message read may have moved forward. Its
        checksum is the *anchor*. If the anchor is not found up to the front, workers have got past it, and reading starts
        there. Without an anchor, reading starts at the old position.
        """
        position = int(min(max(start.position, 0), 2**40))
        # One more than `limit` is read, which shows whether the list goes on.
        if start.to_rotate or not start.last:
            raws = read_list(self._shared, key, position, limit + 1)
        elif found := self._read_after(key, position, start.last, limit + 1):
            position, raws = found
        else:
            start = start._replace(last=0)
            position = 0
            raws = read_list(self._shared, key, position, limit + 1)

        is_last = len(raws) <= limit and not is_cut_short(raws)
        return start._replace(position=position), raws[:limit], is_last

    def _read_after(self, key: str, position: int, anchor: int, count: int) -> tuple[int, list[bytes]] | None:
        """Return the present position after the anchor and up to `count` messages from there, or None if it is gone.

        The search goes towards the front, as the messages do, so that the anchor cannot pass it between two requests.
        The second search begins further back, for the case that messages were put back at the front.
        """
        digits = f"{anchor - 1:012x}"
        for before, end in ((position, max(0, position - _SLACK)), (position + _SLACK, 0)):
            left = before
            while left > end:
                arguments: list[Argument] = [left, min(left - end, _SEARCH_CHUNK), digits, count, REQUEST_BYTES_MAX]
                left, raws = self._shared.eval(script("read_list_after"), [key], arguments)
                if raws is not None:
                    return left, raws
        return None

    def _list_entries(self, queue: str, start: _Cursor, raws: Sequence[bytes], now: float) -> list[_Found]:
        level = self._keys.levels[start.part - 1]
        entries = []
        for number, raw in enumerate(raws, int(start.position) + 1):
            cursor = f"{start.part},{number},{_checksum(raw)},{start.deep}"
            entries.append(_Found(raw, raw, level, _view(raw, queue, None, now, cursor, is_in_list=True)))
        return entries

    def _apply(
        self, queue: str, start: _Cursor | None, count: int, chosen: Sequence[tuple[_Found, Any]], change: Change
    ) -> list[ScannedMessage]:
        """Replace or delete the `chosen` entries, and return the messages that were still there to be changed.

        The entries are among the `count` that follow `start`. If `start` is None, they are in the lanes.
        """
        if not chosen:
            return []
        keys = self._keys
        now = self._shared.server_time()

        if start is None:
            source = keys.lanes(queue).ready
            bounds = _IN_LANES
        elif not start.part:
            source = keys.due(queue)
            bounds = _IN_DUE_SET
        else:
            position = int(start.position)
            source = self._list(queue, start)
            bounds = (position, position + count)

        arguments: list[Argument] = [
            *bounds,
            int(change.makes_ready),
            queue,
            int(change.moves_to_list),
            REQUEST_BYTES_MAX,
        ]
        for entry, new in chosen:
            if new == "delete":
                arguments += (entry.stored, "", "", "", 0)
                continue
            old = decode_envelope(entry.raw, queue)
            raw = encode_envelope(replace(new, eta_at=now) if change.makes_ready else new, tag=secrets.token_hex(16))
            raw = with_counters(raw, old.attempts, old.crashes, old.history)
            raw = with_entry(raw, new, keys.levels) if has_entry(new) else raw
            level = entry.level if entry.level in keys.levels else keys.levels[0]
            arguments += (entry.stored, raw, new.queue, keys.list_of(new.queue, level), level)

        for target in {new.queue for _, new in chosen if new != "delete"} - {queue}:
            keys.check(target)
            self._shared.call_many([keys.even_when_full(*command) for command in keys.declaration(target)])

        positions = self._shared.eval_write(script("change_waiting"), [keys.own_prefix, source], arguments)
        return [chosen[position][0].view for position in positions]

    def _rotate(self, queue: str, start: _Cursor, kept: Sequence[_Found], changed: int, has_all: bool) -> str | None:
        """Move the entries that stay to the back of their list, and return the next cursor."""
        raws = [each.raw for each in kept]
        end = next((index for index, raw in enumerate(raws) if _checksum(raw) == start.last), None)
        names = [self._keys.own_prefix, self._list(queue, start)]
        count, first = self._shared.eval(script("rotate"), names, raws[:end])
        # `end` is the index of the first rotated message, if that is at the front again. The rotation is complete once
        # all before it have been moved or changed.
        left = start.to_rotate - max(1, count + changed)
        if left > 0 and not (count == end and has_all):
            return encode_cursor(*start._replace(to_rotate=left, last=start.last or (_checksum(first) if first else 0)))
        return self._next_part(queue, start.part)


def _left_of(limit: int, entries: Sequence[_Found]) -> int:
    """Return `PagePart.left` for a read that has given these entries."""
    # A member of the due set is longer than its envelope, and an entry of a lane is shorter.
    was_cut_short = is_cut_short(max(each.stored, each.raw, key=len) for each in entries)
    return limit - len(entries) if was_cut_short else 0


def _choose(entries: Sequence[_Found], state: WaitingState | None, change: Change) -> list[tuple[_Found, Any]]:
    """Return the entries in this state that `change` does not keep, each with its replacement or "delete"."""
    rewritten = [(each, change.rewrite(each.view)) for each in entries if each.is_task_in(state)]
    return [(each, new) for each, new in rewritten if new != "keep"]


def _task_name(json_text: bytes) -> str:
    try:
        return msgspec.json.decode(b'"%b"' % json_text, type=str)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return ""


def _checksum(raw: bytes) -> int:
    return int.from_bytes(sha1(raw, usedforsecurity=False).digest()[:6], "big") + 1


def _view(
    raw: bytes, queue: str, due_at: float | None, now: float, cursor: str, *, is_in_list: bool = False
) -> ScannedMessage:
    envelope = decode_envelope(raw, queue)
    due_at = due_at or envelope.message.eta_at
    later_at = due_at if due_at is not None and due_at > now else None
    state: WaitingState = "ready" if later_at is None else "delayed"
    return ScannedMessage(
        envelope.message,
        state,
        due_at=later_at,
        attempt=envelope.attempts,
        crashes=envelope.crashes,
        stored_at=sent_at_of(raw),
        cursor=cursor,
        is_in_list=is_in_list,
        history=envelope.history,
    )


def _lane_entries(queue: str, stored: Sequence[Stored], now: float) -> list[_Found]:
    return [
        _Found(entry, raw, _entry_level(entry), _view(raw, queue, None, now, f"lanes,{entry.hex()}"))
        for entry, raw in stored
    ]


def _entry_level(entry: bytes) -> int:
    """Return the level of the list to which the message of an entry goes if it leaves its lane."""
    # In b"acme f3 0000000000000000", the level is the 3, which is followed by a space and 16 digits.
    level = entry[-18:-17].decode()
    return 0 if level == HIGH_LEVEL else int(level)


def _due_entries(queue: str, reply: Sequence[bytes], now: float) -> list[_Found]:
    entries: list[_Found] = []
    for member, score in zip(reply[::2], reply[1::2], strict=True):
        number, level, raw = member.split(b" ", 2)
        cursor = encode_cursor(0, float(score), int(number, 16))
        entries.append(_Found(member, raw, int(level), _view(raw, queue, float(score), now, cursor)))
    return entries
