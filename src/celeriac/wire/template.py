"""Message templates: a fast path that encodes the constant parts of a task's messages once.

A template covers calls with only arguments and, optionally, a position in a group, chord or chain. That is most calls:
`delay`, members of large groups, and chain steps. The output is byte-identical to that of `encode_call` and takes a
third of the time.
"""

from __future__ import annotations

import json.encoder
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from msgspec import structs

from celeriac.model.call import Call
from celeriac.model.canvas import NODES
from celeriac.model.context import Context
from celeriac.model.errors import EncodeError
from celeriac.model.ids import new_id
from celeriac.model.message import Message
from celeriac.wire.plans import MARK
from celeriac.wire.protocol2 import NO_LINKS, encode_call, name_body_path
from celeriac.wire.saferepr import saferepr
from celeriac.wire.serialization.json import encode_arguments, encode_text
from celeriac.wire.serialization.serializers import JSON
from celeriac.wire.signatures import plain, plain_list

_escape = json.encoder.encode_basestring_ascii
_NO_ARGUMENTS = b"[[], {}"
_NO_GROUP = '"group":null,"group_index":null'
_NO_PARENT = '"parent_id":null'
_SUPPORTED_OPTIONS = frozenset(
    {
        "task_id",
        "group_id",
        "group_index",
        "chord",
        "chain",
        "reply_to",
        "link",
        "link_error",
        "shadow",
        "add_to_parent",
    }
)
"""Options that a template supports. `link`, `link_error` and `shadow` must be empty."""
_LISTS = (tuple, list)
_PLACEHOLDERS = ("id-of-the-call", "text-of-args", "text-of-kwargs")
_VARIABLE_FIELDS = 6
"""Number of variable fields in the headers: id, group, root id, parent, argsrepr and kwargsrepr."""


class _WorkflowFields(NamedTuple):
    """The pre-encoded workflow fields of a call."""

    group: str = _NO_GROUP
    links: bytes = NO_LINKS
    parent: str = _NO_PARENT
    root_id: str | None = None
    reply_to: str | None = None


_NO_WORKFLOW = _WorkflowFields()


class MessageTemplate:
    """An encoder for simple calls of one task. Created by `make_template`."""

    __slots__ = ("_chord", "_message", "_parts")

    def __init__(self, message: Message, parts: Sequence[str]) -> None:
        self._message = message
        self._parts = tuple(parts)
        self._chord: tuple[Any, bytes] = (None, NO_LINKS)
        """The most recent chord body and its encoding, cached because every header task carries it."""

    def __call__(
        self,
        task_id: str,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        workflow: _WorkflowFields = _NO_WORKFLOW,
    ) -> Message:
        """Encode a call. `args` must be a tuple or list and `kwargs` a dict. May raise `EncodeError`."""
        group, links, parent, root_id, reply_to = workflow
        try:
            body = (encode_arguments(args, kwargs) if args or kwargs else _NO_ARGUMENTS) + links
        except EncodeError as exc:
            raise name_body_path(exc) from exc.__cause__
        shown = _escape(saferepr(args)) if args else '"[]"' if type(args) is list else '"()"'
        named_ones = _escape(saferepr(kwargs)) if kwargs else '"{}"'
        begin, to_group, to_root, to_parent, to_args, to_kwargs, end = self._parts
        headers = (
            f"{begin}{task_id}{to_group}{group}{to_root}{root_id or task_id}{to_parent}{parent}{to_args}{shown}{to_kwargs}"
            f"{named_ones}{end}"
        )
        same = self._message
        return Message(
            task_id,
            same.task,
            same.queue,
            headers.encode(),
            body,
            same.content_type,
            same.content_encoding,
            same.priority,
            None,
            same.reply_to if reply_to is None else reply_to,
            same.properties,
            same.exchange,
            same.routing_key,
        )

    def placed(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any], sender: Context | None = None
    ) -> Message | None:
        """Encode a call whose options set only its id and its position in a group, chain or chord header.

        Args:
            args: The positional arguments.
            kwargs: The keyword arguments.
            options: The call options.
            sender: The request of the running task that sends this call, if any.

        Returns:
            The message, or None if the template does not support the options.

        Raises:
            EncodeError: An argument or a signature cannot be serialized.
        """
        get = options.get
        if not options.keys() <= _SUPPORTED_OPTIONS or get("link") or get("link_error") or get("shadow"):
            return None
        task_id, group_id, index = get("task_id") or new_id(), get("group_id"), get("group_index")
        if not _is_safe(task_id):
            return None
        if group_id is None and index is None:
            group = _NO_GROUP
        elif type(group_id) is str and type(index) is int and group_id.isascii():
            group = f'"group":{_escape(group_id)},"group_index":{index}'
        else:
            return None
        parent, root_id = _NO_PARENT, None
        if sender is not None:
            parent_id = sender.id
            root_id = sender.root_id or parent_id
            if not (_is_safe(parent_id) and _is_safe(root_id)):
                return None
            parent = f'"parent_id":"{parent_id}"'
        reply_to, chord, chain = get("reply_to"), get("chord"), get("chain")
        if reply_to is not None and type(reply_to) is not str:
            return None
        known, links = self._chord
        if chain is not None:
            if chord is not None or type(chain) not in _LISTS or not all(map(_is_signature, chain)):
                return None
            links = _links_of(None, chain)
        elif chord is not known:
            if chord is not None and not isinstance(chord, NODES) and not (type(chord) is dict and MARK in chord):
                return None  # the caller may mutate it, so it cannot be cached
            links = _links_of(chord)
            self._chord = (chord, links)
        return self(task_id, args, kwargs, _WorkflowFields(group, links, parent, root_id, reply_to))


def _is_safe(task_id: object) -> bool:
    """Return whether an id can be written verbatim. Other ids may need escaping or be invalid."""
    return type(task_id) is str and task_id.isascii() and task_id.replace("-", "").isalnum()


def _is_signature(step: object) -> bool:
    return isinstance(step, NODES) or (type(step) is dict and type(step.get("task")) is str)


def _links_of(chord: Any, chain: Sequence[Any] | None = None) -> bytes:
    """Encode the end of a message body for a call with this chord or chain."""
    if chord is None and chain is None:
        return NO_LINKS
    links = {
        "callbacks": None,
        "errbacks": None,
        "chain": plain_list(chain),
        "chord": None if chord is None else plain(chord),
    }
    try:
        return b", " + encode_text(links).encode("ascii") + b"]"
    except EncodeError as exc:
        raise EncodeError(f"links{exc}") from exc.__cause__


def make_template(sample: Call) -> MessageTemplate | None:
    """Build a template for calls that differ from `sample` only in id and arguments.

    Returns:
        The template, or None if the sample does not use JSON or has options that a template cannot express.
    """
    linked = sample.callbacks or sample.errbacks or sample.chain or sample.chord
    timed = sample.eta is not None or sample.expires is not None
    if (
        sample.serializer != JSON.name
        or sample.compression
        or linked
        or timed
        or sample.root_id is not None
        or sample.parent_id
    ):
        return None
    task_id, args, kwargs = _PLACEHOLDERS
    message = encode_call(structs.replace(sample, id=task_id, args=(), kwargs={}, argsrepr=args, kwargsrepr=kwargs))
    text = message.headers.decode()
    for mark in (f'"{args}"', f'"{kwargs}"', _NO_GROUP, _NO_PARENT):
        text = text.replace(mark, task_id)
    parts = text.split(task_id)
    return MessageTemplate(message, parts) if len(parts) == _VARIABLE_FIELDS + 1 else None
