"""The fast path for encoding AMQP task messages with the usual header order (see `celeriac.adapters.amqp.messages.segments`).

Any other message yields None and is left to the general encoder in `celeriac.adapters.amqp.messages.tasks`.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable
from itertools import count
from typing import NamedTuple

import msgspec

from celeriac.adapters.amqp.codec.fields import SHORT_BYTES_MAX
from celeriac.adapters.amqp.messages.marks import DeliveryMarks, encode_app_id
from celeriac.adapters.amqp.messages.segments import CELERY_ORDER, table_segment_caches
from celeriac.model.message import Message
from celeriac.wire.headers import UNREADABLE

_SHAPES_MAX = 1000
_LAYOUTS_MAX = 4096
_ID_BYTES = 36
"""Length of the task ids that clients generate."""

_needs_escaping = re.compile(rb'[\x00-\x1f"\\]').search
_length = struct.Struct(">I").pack


_Shape = tuple[str, str, int, int, str, bool]


class _Template(NamedTuple):
    """The common parts of all plain calls of one task.

    Such calls differ only in their id, which is also their root id, and in `argsrepr` and `kwargsrepr`.
    """

    number: int
    texts: tuple[bytes, ...]
    """The JSON before the id, before the root id, before `argsrepr` and after `kwargsrepr`."""
    pieces: tuple[bytes, ...]
    """The encoded properties without the lengths that vary.

    The pieces precede the headers, the id, the root id and `argsrepr`, and follow `kwargsrepr` and the correlation id.
    """
    args_at: int
    """Offset of the value of `argsrepr` in the JSON."""
    text_bytes: int
    """Size of the JSON without the values of `argsrepr` and `kwargsrepr`."""
    table_bytes: int
    """Size of the table without those two values."""


class _Layout(NamedTuple):
    """A template specialized for given lengths of `argsrepr` and `kwargsrepr`."""

    cut: Callable[[bytes], tuple[bytes, ...]]
    """Splits the JSON into four fixed pieces and the four variable values."""
    fixed: tuple[bytes, ...]
    pieces: tuple[bytes, ...]
    """The encoded properties before, between and after the four variable values and the correlation id."""


class _Surround(NamedTuple):
    """The encoded properties before and after the header table."""

    before: bytes
    modes: bytes
    reply_to: bytes


class _SurroundCache(dict[_Shape, "_Surround | None"]):
    def __missing__(self, shape: _Shape) -> _Surround | None:
        if len(self) >= _SHAPES_MAX:
            self.clear()
        self[shape] = made = _build_surround(shape)
        return made


def _build_surround(shape: _Shape) -> _Surround | None:
    content_type, content_encoding, delivery_mode, number, reply_to, marked = shape
    try:
        texts = [text.encode() for text in (content_type, content_encoding, reply_to)]
    except UnicodeEncodeError:
        return None
    if not content_type or not content_encoding or max(map(len, texts)) > SHORT_BYTES_MAX:
        return None
    if content_type == UNREADABLE or not 0 <= number <= SHORT_BYTES_MAX or not 0 <= delivery_mode <= SHORT_BYTES_MAX:
        return None
    types, encoding, reply = (bytes((len(text),)) + text for text in texts)
    flags = bytes((0xFE if reply_to else 0xFC, 8 if marked else 0))
    return _Surround(flags + types + encoding, bytes((delivery_mode, number)), reply if reply_to else b"")


_surrounds = _SurroundCache()
_templates: dict[tuple[str, _Shape], _Template] = {}
_layouts: dict[tuple[int, int, int], _Layout] = {}
"""Keyed by the template number and the lengths of `argsrepr` and `kwargsrepr`."""
_numbers = count()
_to_first, _to_second, _to_third, _, _to_last = table_segment_caches(CELERY_ORDER)
_KWARGS = b"\x0akwargsreprS"
_KWARGS_TEXT = b'","kwargsrepr":"'
_TO_ARGS = b',"argsrepr":"'
_TO_ID, _TO_ROOT = b',"id":"', b',"root_id":"'

_rest_of_string = re.compile(rb'[^"\\]*(?:\\.[^"\\]*)*', re.DOTALL).match
_decode_text = msgspec.json.Decoder(str).decode


def encode_properties_fast(
    message: Message, marks: DeliveryMarks | None, delivery_mode: int, reply_to: str, number: int
) -> bytes | None:
    """Encode the properties of a message that its headers fully describe, or return None for any other message.

    `number` is the AMQP priority. Raises EncodeError if `marks` does not fit into `app_id`.
    """
    task_id = message.id.encode("utf-8", "replace")
    reply_to = message.reply_to or reply_to
    shape = (message.content_type, message.content_encoding, delivery_mode, number, reply_to, marks is not None)
    template = _templates.get((message.task, shape))
    app_id = b"" if marks is None else encode_app_id(marks)
    if template is not None and message.eta_at is None:
        filled = _fill_template(template, message.headers, task_id, app_id)
        if filled is not None:
            return filled
    surround = _surrounds[shape]
    if surround is None or len(task_id) > SHORT_BYTES_MAX:
        return None
    table = _build_table(message, task_id, shape, surround)
    if table is None:
        return None
    size, message_id = _length(len(table)), bytes((len(task_id),)) + task_id
    return b"".join((surround.before, size, table, surround.modes, message_id, surround.reply_to, app_id))


def _fill_template(template: _Template, headers: bytes, task_id: bytes, app_id: bytes) -> bytes | None:
    """Return the encoded properties if `headers` match `template`, else None."""
    number, _, _, args_at, text_bytes, _ = template
    args_bytes = headers.find(_KWARGS_TEXT, args_at) - args_at
    kwargs_bytes = len(headers) - text_bytes - args_bytes
    if args_bytes < 0 or kwargs_bytes < 0:
        return None
    cut, fixed, pieces = _layouts.get((number, args_bytes, kwargs_bytes)) or _build_layout(
        template, args_bytes, kwargs_bytes
    )
    begin, message_id, to_root, root_id, to_args, args, kwargs, end = cut(headers)
    if (begin, to_root, to_args, end) != fixed or not message_id == root_id == task_id:
        return None
    if _needs_escaping(b"".join((task_id, args, kwargs))):
        return None
    first, second, third, fourth, last, reply_to = pieces
    return b"".join((first, task_id, second, task_id, third, args, fourth, kwargs, last, task_id, reply_to, app_id))


def _build_layout(template: _Template, args_bytes: int, kwargs_bytes: int) -> _Layout:
    begin, to_root, to_args, end = map(len, template.texts)
    ids = f"{begin}s{_ID_BYTES}s{to_root}s{_ID_BYTES}s{to_args}s"
    cut = struct.Struct(f"{ids}{args_bytes}s{len(_KWARGS_TEXT)}x{kwargs_bytes}s{end}s")
    before, first, second, third, last, reply_to = template.pieces
    size = _length(template.table_bytes + args_bytes + kwargs_bytes)
    args, kwargs = third + _length(args_bytes), _KWARGS + _length(kwargs_bytes)
    made = _Layout(cut.unpack, template.texts, (before + size + first, second, args, kwargs, last, reply_to))
    if len(_layouts) >= _LAYOUTS_MAX:
        _layouts.clear()
    _layouts[template.number, args_bytes, kwargs_bytes] = made
    return made


def _build_table(message: Message, task_id: bytes, shape: _Shape, surround: _Surround) -> bytes | None:
    """Build the table entries from cached segments, and cache a template if the call is a plain one."""
    headers = message.headers
    to_id = headers.find(_TO_ID)
    begin = to_id + len(_TO_ID)
    end = begin + len(task_id)
    if to_id < 0 or b"\\" in task_id or headers[begin : end + 1] != task_id + b'"':
        return None
    to_root = headers.find(_TO_ROOT, end)
    root_at = to_root + len(_TO_ROOT)
    after = headers.find(b'"', root_at)
    root_id = headers[root_at:after]
    to_args = headers.find(_TO_ARGS, after)
    args_at = to_args + len(_TO_ARGS)
    if to_root < 0 or to_args < 0 or b"\\" in root_id or headers[-1:] != b"}":
        return None
    args, to_kwargs = _string_at(headers, args_at)
    if not headers.startswith(_KWARGS_TEXT[1:], to_kwargs):
        return None
    kwargs, to_last = _string_at(headers, to_kwargs + len(_KWARGS_TEXT) - 1)
    first, second = _to_first[headers[:to_id]], _to_second[headers[end + 1 : to_root]]
    third, last = _to_third[headers[after + 1 : to_args]], _to_last[headers[to_last:-1]]
    if first is None or second is None or third is None or last is None:
        return None
    if first.task != message.task or second.eta_at != message.eta_at:
        return None
    lengths = [_length(len(text)) for text in (task_id, root_id, args, kwargs)]
    pieces = (first.text + lengths[0], second.text + lengths[1], third.text, last.text)
    table = b"".join(
        (pieces[0], task_id, pieces[1], root_id, third.text, lengths[2], args, _KWARGS, lengths[3], kwargs, last.text)
    )
    if root_id == task_id and len(task_id) == _ID_BYTES and message.eta_at is None:
        texts = (headers[:begin], headers[end:root_at], headers[after:args_at], headers[to_last - 1 :])
        modes = surround.modes + bytes((_ID_BYTES,))
        fixed = (surround.before, *pieces[:-1], last.text + modes, surround.reply_to)
        text_bytes = sum(map(len, texts)) + 2 * _ID_BYTES + len(_KWARGS_TEXT)
        if len(_templates) >= _SHAPES_MAX:
            _templates.clear()
        _templates[message.task, shape] = _Template(
            next(_numbers), texts, fixed, args_at, text_bytes, len(table) - len(args) - len(kwargs)
        )
    return table


def _string_at(text: bytes, at: int) -> tuple[bytes, int]:
    """Return the value of the JSON string whose content starts at `at`, and the offset after it.

    If no table can represent the string, the offset is the end of `text`.
    """
    end = text.find(b'"', at)
    found = text[at:end]
    if b"\\" not in found:
        return found, end + 1
    match = _rest_of_string(text, at)
    end = at if match is None else match.end()
    try:
        return _decode_text(text[at - 1 : end + 1]).encode(), end + 1
    except (msgspec.DecodeError, UnicodeError):
        return b"", len(text)
