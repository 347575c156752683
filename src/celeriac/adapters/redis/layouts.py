"""The fastest way to decode claimed envelopes: by cutting out their values at known positions, without a parser.

An *envelope* is the JSON form in which Redis stores a message, and a *head* holds the headers that the node reads.

`RedisClaims` passes all envelopes that it has claimed to a `DeliveryDecoder`. Calls of the same task often have
envelopes of the same length, in which only a few values differ, such as the ids and the arguments. A *layout* records
where those values are in one such envelope, and what all its other bytes are. If a later envelope has the same length
and the same other bytes, it *fits*: its delivery is built from slices of it and from the fields of the first.

The decoder tries three ways in turn: the layout that it has for the envelope's length, and then `decode_by_shape` and
`decode_delivery` from `celeriac.adapters.redis.deliveries`. It *learns* a layout from an envelope that
`decode_by_shape` has decoded, and keeps it only if it gives the same delivery for that envelope.

Learning is much slower than decoding, and is wasted if the lengths keep changing. It is therefore paid for with
*credit*, of which every envelope earns a little, and one that fits a layout earns more.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Sequence
from operator import itemgetter

import msgspec

from celeriac._core.model.message import Delivery, Head, Message, Receipt
from celeriac._core.wire.envelope import from_base64
from celeriac._core.wire.headers import STANDARD_HEADERS
from celeriac._core.wire.protocol2 import NO_LINKS, NO_LINKS_SLICE
from celeriac.adapters.redis.deliveries import decode_by_shape, decode_delivery, new_tuple
from celeriac.adapters.redis.keys import TAG_SENDER_CHARS, TAG_TIME

_LAYOUTS_MAX = 1000
_MISSES_MAX = 4
"""A layout is dropped when this many envelopes of its length in a row do not fit."""
_LEARNING_COST = 2048
_HIT_CREDIT = 16
_CREDIT_MAX = 16 * _LEARNING_COST
"""Learning a layout is slow, so it has to be earned: slowly by any message, and faster by those that fit a layout."""
_READ_HEADERS = ("id", "root_id", "parent_id", "group", "group_index", "argsrepr", "kwargsrepr")
_READ_PROPERTIES = ("correlation_id", "reply_to", "delivery_tag")
_FIXED_HEADERS = STANDARD_HEADERS - {*_READ_HEADERS, "origin", "cancel_scope"}
_ABSENT = slice(0)

_encode = msgspec.json.Encoder().encode
_find_strings = re.compile(r'"([^"]*)"(\s*:\s*)?(?:"([^"]*)"|(\d+))?').finditer
"""In JSON without escapes, find each string. For a name, also its colon and its value, if that is text or digits."""


class Layout(msgspec.Struct, gc=False):
    """The positions of the varying values in envelopes of one length, and the contents of everything else.

    `learn_layout` creates it from one envelope. `fixed` holds the bytes between the values, which `cut_fixed` extracts
    from another envelope for comparison. `message` and `head` were decoded from the first envelope, and supply the
    fields that do not vary.
    """

    cut_fixed: Callable[[bytes], tuple[bytes, ...]]
    fixed: tuple[bytes, ...]
    cut_values: Callable[[str], tuple[str, ...]]
    """Returns `_READ_HEADERS`, `_READ_PROPERTIES` and then the values that the node does not read."""
    headers: slice
    body: slice
    message: Message
    head: Head
    misses: int = 0

    def decode(self, raw: bytes, queue: str, key: int) -> Delivery | None:
        """Return the delivery of an envelope of this layout's length, or None if it does not fit."""
        if self.cut_fixed(raw) != self.fixed:
            return None

        try:
            values = self.cut_values(raw.decode("ascii"))
            task_id, root_id, parent_id, group, index, argsrepr, kwargsrepr, correlation_id, reply_to, tag = values[:10]
            body = from_base64(raw[self.body], None, True)
            stored_at = int(tag[TAG_TIME], 16) / 1e6 if tag[TAG_SENDER_CHARS] == "-" else None
        except (ValueError, IndexError):
            return None

        text = "".join(values)
        # JSON adds only the two quotes to a text that needs no escapes.
        needs_escapes = len(_encode(text)) != len(text) + 2
        is_unusual_index = index and (index[0] == "0" or not index.isdigit())
        if needs_escapes or is_unusual_index or task_id != correlation_id:
            return None

        known_head = self.head
        head = Head(
            task_id,
            known_head.task,
            known_head.shadow,
            known_head.expires_at,
            known_head.retries,
            known_head.time_limit_s,
            known_head.soft_time_limit_s,
            known_head.ignore_result,
            root_id or None,
            parent_id or None,
            group or None,
            argsrepr,
            kwargsrepr,
            body[NO_LINKS_SLICE] != NO_LINKS,
        )

        known = self.message
        message = Message(
            task_id,
            known.task,
            queue,
            raw[self.headers],
            body,
            known.content_type,
            known.content_encoding,
            known.priority,
            known.eta_at,
            reply_to,
            known.properties,
            routing=known.routing,
        )
        return Delivery(message, new_tuple(Receipt, (key, 1)), history=0, stored_at=stored_at, head=head)


def learn_layout(raw: bytes, delivery: Delivery, key: int) -> Layout | None:
    """Return the layout of an envelope that `decode_by_shape` has decoded, or None if it has none that is certain."""
    head = delivery.head
    if head is None or head.linked:
        return None
    is_plain_text = raw.isascii() and b"\\" not in raw
    if not is_plain_text:
        return None

    headers_at = raw.index(delivery.message.headers)
    headers = slice(headers_at, headers_at + len(delivery.message.headers))
    # The groups of a match are: 1 the name, 2 the colon, 3 a value that is text, and 4 a value that is digits.
    members = [found for found in _find_strings(raw.decode()) if found[2]]
    if len({found[1] for found in members}) < len(members):  # a name occurs twice, so only a parser can choose one
        return None

    spans: dict[str, slice] = {}
    for found in members:
        name = found[1]
        start, end = found.span(4 if name == "group_index" else 3)
        is_header = headers.start < start < headers.stop
        may_vary = name not in _FIXED_HEADERS if is_header else name in ("body", *_READ_PROPERTIES)
        if may_vary and start < end:
            spans[name] = slice(start, end)

    # In a pattern such as "10s120x25s", `s` takes a fixed part and `x` skips a value.
    pattern = ""
    position = 0
    for span in spans.values():
        pattern += f"{span.start - position}s{span.stop - span.start}x"
        position = span.stop
    cut_fixed = struct.Struct(f"{pattern}{len(raw) - position}s").unpack

    body = spans.pop("body", _ABSENT)
    read = [spans.pop(name, _ABSENT) for name in _READ_HEADERS + _READ_PROPERTIES]

    layout = Layout(
        cut_fixed, cut_fixed(raw), itemgetter(*read, *spans.values()), headers, body, delivery.message, head
    )
    return layout if layout.decode(raw, delivery.message.queue, key) == delivery else None


class DeliveryDecoder:
    """The decoder of one `RedisClaims`, which keeps the layouts that it has learned, one for each envelope length.

    It decodes each envelope in the fastest way that fits it. It has no lock, because races between threads affect only
    its speed.
    """

    def __init__(self) -> None:
        self._layouts: dict[int, Layout] = {}
        self._credit = _CREDIT_MAX

    def decode(self, envelopes: Sequence[bytes], queue: str, first_key: int) -> list[Delivery]:
        """Return the deliveries of envelopes that were claimed under consecutive keys. Never raises."""
        deliveries: list[Delivery] = []
        hits = 0
        may_learn = self._credit >= _LEARNING_COST
        for key, raw in enumerate(envelopes, first_key):
            layout = self._layouts.get(len(raw))
            if layout is not None:
                delivery = layout.decode(raw, queue, key)
                if delivery is not None:
                    layout.misses = 0
                    hits += 1
                    deliveries.append(delivery)
                    continue
                layout.misses += 1
                if layout.misses >= _MISSES_MAX:
                    self._layouts.pop(len(raw), None)

            delivery = decode_by_shape(raw, queue, key)
            if delivery is None:
                delivery = decode_delivery(raw, queue, key)
            elif may_learn and layout is None:
                self._learn(raw, delivery, key)
                may_learn = self._credit >= _LEARNING_COST
            deliveries.append(delivery)

        if self._credit < _CREDIT_MAX:
            self._credit += len(envelopes) + hits * _HIT_CREDIT
        return deliveries

    def _learn(self, raw: bytes, delivery: Delivery, key: int) -> None:
        self._credit -= _LEARNING_COST
        if len(self._layouts) >= _LAYOUTS_MAX:
            self._layouts.clear()
        if layout := learn_layout(raw, delivery, key):
            self._layouts[len(raw)] = layout
