"""Signatures: the nodes of a workflow to the mappings that travel, and back.

A mapping has six keys, ``task, args, kwargs, options, subtask_type, immutable``. Chains and groups have their parts in
``kwargs["tasks"]``, chords in ``kwargs["header"]`` and ``kwargs["body"]``; callbacks are in the options ``link`` and
``link_error``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Union

from celeriac.model.canvas import (
    E_NESTED,
    NODES,
    Chain,
    Chord,
    Group,
    Leaf,
    Node,
    applied,
    errlinked,
    linked,
    listed,
    parts_of,
)
from celeriac.model.errors import DecodeError, EncodeError

KEYS = ("task", "args", "kwargs", "options", "subtask_type", "immutable")
"""Of every signature, in this order."""

_NOT_OPTIONS = frozenset({"link", "link_error", "immutable"})
"""What travels among the options and is none: callbacks, and a mark that newer senders leave on error callbacks."""

_PARTS_MAX = 1_000_000
"""So many parts of one signature are looked at: one that holds itself, as pickle can carry, has no end."""

_KINDS = {"celery.map": "xmap", "celery.starmap": "xstarmap"}
"""Tasks whose signatures are of a type of their own."""


def mapping_of(node: Node) -> dict[str, Any]:
    """The mapping that stands for a node, of plain dictionaries and lists but for the user's own values.

    Raises EncodeError if it is nested too deeply.
    """
    try:
        return _mapping_of(node)
    except RecursionError:
        raise EncodeError(E_NESTED) from None


def _mapping_of(node: Node) -> dict[str, Any]:
    options = dict(node.options)
    if options.get("chain") is not None:
        options["chain"] = [_plain(each) for each in options["chain"]]
    if options.get("chord") is not None:
        options["chord"] = _plain(options["chord"])
    if isinstance(node, Leaf):
        if node.links:
            options["link"] = [_mapping_of(link) for link in node.links]
        if node.errlinks:
            options["link_error"] = [_mapping_of(link) for link in node.errlinks]
        kind = _KINDS.get(node.task) if "it" in node.kwargs else None
        return _mapping(node.task, list(node.args), dict(node.kwargs), options, kind, node.immutable)
    if isinstance(node, Chord):
        parts: dict[str, Any] = {"kwargs": {}, "header": _mapping_of(node.header), "body": _mapping_of(node.body)}
        if isinstance(node.body, Chain):
            _expose_errbacks(node.body, parts["body"]["options"])
        _expose_errbacks(node, options)
        if "task_id" in node.header.options:
            options = {"task_id": node.header.options["task_id"], **options}
        return _mapping("celery.chord", [], parts, options, "chord", node.immutable)
    kind, members = ("chain", node.steps) if isinstance(node, Chain) else ("group", node.members)
    tasks = {"tasks": [_mapping_of(part) for part in members]}
    return _mapping(f"celery.{kind}", [], tasks, options, kind, node.immutable)


def _expose_errbacks(node: Chain | Chord, options: dict[str, Any]) -> None:
    """Repeat the error callbacks of a whole chain or chord in its own options. Celery's workers look for them only there
    when it is the body of a failed chord. Reading them back changes nothing."""
    last: Node = node
    while isinstance(last, (Chain, Chord)) and parts_of(last):
        last = parts_of(last)[-1]
    if isinstance(last, Leaf):
        shared = [_mapping_of(errback) for errback in last.errlinks if errlinked(node, errback) == node]
        if shared:
            options["link_error"] = shared


def _mapping(*values: Any) -> dict[str, Any]:
    return dict(zip(KEYS, values, strict=True))


def plain(signature: Union[Node, Mapping[str, Any]]) -> Mapping[str, Any]:
    """A signature in whatever form as one that every serializer takes. A dictionary is taken as it is."""
    if isinstance(signature, NODES):
        return mapping_of(signature)
    return _plain(signature)


def _plain(signature: Union[Node, Mapping[str, Any]]) -> Mapping[str, Any]:
    if isinstance(signature, NODES):
        return _mapping_of(signature)
    if type(signature) is dict:
        return signature
    reduce = getattr(type(signature), "__json__", None)
    return dict(signature if reduce is None else reduce(signature))


def plain_list(signatures: Sequence[Union[Node, Mapping[str, Any]]] | None) -> list[Mapping[str, Any]] | None:
    """Signatures as every serializer takes them."""
    return None if signatures is None else [plain(signature) for signature in signatures]


def node_of(signature: object) -> Node:
    """The node that a mapping stands for.

    Raises DecodeError for what is no signature.
    """
    node = getattr(signature, "node", None)
    if isinstance(node, NODES):
        return node
    try:
        return _node_of(signature)
    except RecursionError:
        raise DecodeError("a signature is nested too deeply") from None
    except (TypeError, ValueError) as exc:  # values of odd types within: only the message is wrong, not this process
        raise DecodeError(f"a signature cannot be understood: {exc}") from None


def _node_of(signature: object) -> Node:
    if type(signature) is not dict and not isinstance(signature, Mapping):
        raise DecodeError(f"a signature is a mapping with the key 'task', not a {type(signature).__name__}")
    kind = signature.get("subtask_type")
    if kind is not None and not isinstance(kind, str):
        raise DecodeError(f"a signature has the unknown type {str(kind)[:60]!r}")
    args, kwargs = _part(signature, "args", Sequence), _part(signature, "kwargs", Mapping)
    options = _part(signature, "options", Mapping)
    immutable = bool(signature.get("immutable"))
    own = {name: value for name, value in options.items() if name not in _NOT_OPTIONS}
    node: Node
    if kind is None or kind in _KINDS.values():
        name = signature.get("task")
        if not isinstance(name, str) or not name:
            raise DecodeError(f"a signature has no name of a task under 'task', but {str(name)[:60]!r}")
        node = Leaf(name, tuple(args), kwargs, own, immutable)
    elif kind in ("chain", "group"):
        parts = tuple(node_of(part) for part in _part(kwargs, "tasks", Sequence))
        node = Chain(parts, own, immutable) if kind == "chain" else Group(parts, own, immutable)
        # Arguments that were given to the whole are those of its first step, or of its members.
        more = {name: value for name, value in kwargs.items() if name != "tasks"}
        if args or more:
            node = applied(node, tuple(args), more)
    elif kind == "chord":
        node = _chord_of(args, kwargs, own, immutable)
    elif kind == "chunks":
        node = _chunks_of(kwargs, own)
    else:
        raise DecodeError(f"a signature has the unknown type {str(kind)[:60]!r}")
    return _with_links(node, options) if own is not options and len(own) != len(options) else node


def _chord_of(args: Sequence[Any], kwargs: Mapping[str, Any], options: dict[str, Any], immutable: bool) -> Node:
    header, body = kwargs.get("header"), kwargs.get("body")
    group = Group(tuple(node_of(part) for part in header)) if isinstance(header, (list, tuple)) else node_of(header)
    if not isinstance(group, Group):
        group = Group((group,))
    if options.get("task_id") == group.options.get("task_id"):  # it names the header, not the body
        options.pop("task_id", None)
    node = Chord(group, Chain() if body is None else node_of(body), options, immutable)
    return applied(node, tuple(args), _part(kwargs, "kwargs", Mapping))


def _chunks_of(kwargs: Mapping[str, Any], options: Mapping[str, Any]) -> Node:
    size = kwargs.get("n")
    if not isinstance(size, int) or size < 1:
        raise DecodeError(f"chunks have no size under 'n', but {str(size)[:60]!r}")
    return chunked(node_of(kwargs.get("task")), _part(kwargs, "it", Sequence), size, options)


def mapped(task: Node, it: Iterable[Any], *, starred: bool, options: Mapping[str, Any]) -> Leaf:
    """One call that runs a task with each item, one after the other; `starred`: with the parts of each item."""
    kwargs = {"task": mapping_of(task), "it": list(it)}
    return Leaf("celery.starmap" if starred else "celery.map", (), kwargs, options, immutable=True)


def chunked(task: Node, it: Iterable[Any], size: int, options: Mapping[str, Any]) -> Group:
    """Such calls of at most `size` items each, with the parts of each item, side by side."""
    items = iter(it)
    chunks = iter(lambda: list(islice(items, size)), [])
    return Group(tuple(mapped(task, chunk, starred=True, options={}) for chunk in chunks), options)


def _with_links(node: Node, options: Mapping[str, Any]) -> Node:
    for callback in listed(options.get("link")):
        node = linked(node, node_of(callback))
    for errback in listed(options.get("link_error")):
        node = errlinked(node, node_of(errback))
    return node


def _part(signature: Mapping[str, Any], name: str, kind: Any) -> Any:
    value: Any = signature.get(name)
    if value is None:
        return () if kind is Sequence else {}
    if type(value) is list and kind is Sequence:  # asking for abstract kinds takes its time
        return value
    if not isinstance(value, kind) or isinstance(value, (str, bytes)):
        raise DecodeError(f"{name!r} of a signature is a {type(value).__name__}")
    if kind is Mapping:
        for key in value:
            if not isinstance(key, str):
                raise DecodeError(f"{name!r} of a signature have {str(key)[:60]!r} as a name, which is no text")
    return value


def ids_named(signature: object) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """The ids of all tasks in a signature of any kind, known here or not, with the options of each: whoever waits for
    them can be told, even if the signature cannot be run."""
    if type(signature) is dict and signature.get("subtask_type", "") is None:  # as most are
        own: Any = signature.get("options")
        own_id = own.get("task_id") if type(own) is dict else None
        if type(own_id) is str and own_id:
            yield own_id, own
            return
    waiting: list[Any] = [signature]
    seen = 0
    while waiting and seen < _PARTS_MAX:
        seen += 1
        part = waiting.pop()
        if isinstance(part, (list, tuple)):
            waiting.extend(reversed(part))
        elif isinstance(part, Mapping):
            options, kwargs = part.get("options"), part.get("kwargs")
            if part.get("subtask_type") in (None, *_KINDS.values()):
                if isinstance(options, Mapping):
                    task_id = options.get("task_id")
                    if isinstance(task_id, str) and task_id:
                        yield task_id, options
            elif isinstance(kwargs, Mapping):
                waiting.extend(kwargs[name] for name in ("body", "header", "tasks") if name in kwargs)
