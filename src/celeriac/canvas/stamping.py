"""Stamps: names and values that a workflow bears in all its messages, to be found, or revoked, by them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from celeriac.model.canvas import Chain, Chord, Group, Leaf, Node, as_signatures, parts_of

if TYPE_CHECKING:
    from celeriac.canvas.signature import Signature

_NAMES = "stamped_headers"
"""Lists which names of a mapping are stamps; without it, all are. The others are headers of the message."""

Headers = dict[str, Any]


class StampingVisitor(ABC):
    """Decides what each part of a workflow is stamped with: ``workflow.stamp(visitor=MyVisitor())``.

    Methods are given the part and what it is stamped with so far, and return what is to be added: ``{"tenant": "acme"}``.
    With ``stamped_headers`` among it, a list of names, only those are stamps; others become plain headers.
    """

    @abstractmethod
    def on_signature(self, sig: Signature[Any], **headers: Any) -> Headers | None:
        """For a single task."""

    def on_group_start(self, group: Signature[Any], **headers: Any) -> Headers | None:
        """For all members of a group, before them."""
        return {}

    def on_group_end(self, group: Signature[Any], **headers: Any) -> None:  # noqa: B027 - most visitors need none
        """After the members of a group."""

    def on_chain_start(self, chain: Signature[Any], **headers: Any) -> Headers | None:
        """For all steps of a chain, before them."""
        return {}

    def on_chain_end(self, chain: Signature[Any], **headers: Any) -> None:  # noqa: B027 - as above
        """After the steps of a chain."""

    def on_chord_header_start(self, sig: Signature[Any], **header: Any) -> Headers | None:
        """For all of a chord, before its header; as for the group that this is, unless it is defined."""
        node = sig.node
        assert isinstance(node, Chord)
        return self.on_group_start(sig.of(node.header, sig.app), **header)

    def on_chord_header_end(self, sig: Signature[Any], **header: Any) -> None:
        """After the header of a chord; as for a group, unless it is defined."""
        node = sig.node
        assert isinstance(node, Chord)
        self.on_group_end(sig.of(node.header, sig.app), **header)

    def on_chord_body(self, sig: Signature[Any], **header: Any) -> Headers | None:
        """For the body of a chord."""
        return {}

    def on_callback(self, callback: Signature[Any], **header: Any) -> Headers | None:
        """For what follows a success."""
        return {}

    def on_errback(self, errback: Signature[Any], **header: Any) -> Headers | None:
        """For what follows a failure."""
        return {}


def stamped(
    node: Node, shown: Callable[[Node], Signature[Any]], visitor: StampingVisitor | None, append: bool, given: Headers
) -> Node:
    """The node with `given`, and what the visitor adds, as stamps in all its tasks and their callbacks. A chord's body is
    stamped by a visitor alone. `shown` makes what the visitor sees of a node. With `append`, a second value for a name makes a list; else the later one holds."""
    return _Stamper(shown, visitor, append).stamp(node, _with(given, {}, append))


class _Nobody(StampingVisitor):
    """Adds nothing."""

    def on_signature(self, sig: Signature[Any], **headers: Any) -> Headers | None:
        return None


class _Stamper:
    """One walk through a workflow."""

    def __init__(self, shown: Callable[[Node], Signature[Any]], visitor: StampingVisitor | None, append: bool) -> None:
        self._shown = shown
        self._visitor = _Nobody() if visitor is None else visitor
        self._with_bodies = visitor is not None
        self._append = append

    def stamp(self, node: Node, given: Headers) -> Node:
        visitor = self._visitor
        if isinstance(node, Leaf):
            links = tuple(self._follower(link, given, visitor.on_callback) for link in node.links)
            errlinks = tuple(self._follower(link, given, visitor.on_errback) for link in node.errlinks)
            node, given = self._ask(replace(node, links=links, errlinks=errlinks), given, visitor.on_signature)
            stamped: Node = replace(node, options=_onto(node.options, given, self._append))
            return stamped
        if isinstance(node, Chord):
            return self._chord(node, given)
        is_chain = isinstance(node, Chain)
        start = visitor.on_chain_start if is_chain else visitor.on_group_start
        node, given = self._ask(node, given, start)
        parts = tuple(self.stamp(part, given) for part in parts_of(node))
        end = visitor.on_chain_end if is_chain else visitor.on_group_end
        end(self._shown(node), **given)
        return replace(node, steps=parts) if isinstance(node, Chain) else replace(node, members=parts)

    def _chord(self, node: Chord, given: Headers) -> Node:
        visitor = self._visitor
        _, given = self._ask(node, given, visitor.on_chord_header_start)
        header = Group(tuple(self.stamp(member, given) for member in node.header.members), node.header.options)
        node = replace(node, header=header)
        visitor.on_chord_header_end(self._shown(node), **given)
        if not self._with_bodies:
            return node
        _, given = self._ask(node, given, visitor.on_chord_body)
        return replace(node, body=self.stamp(node.body, given))

    def _follower(self, node: Node, given: Headers, ask: Callable[..., Headers | None]) -> Node:
        node, given = self._ask(node, given, ask)
        return self.stamp(node, given)

    def _ask(self, node: Any, given: Headers, ask: Callable[..., Headers | None]) -> tuple[Any, Headers]:
        """The node, which a visitor may have changed, and what it is to be stamped with."""
        sig = self._shown(node)
        said = ask(sig, **given)
        return sig.node, _with(given, said or {}, self._append)


def _with(given: Mapping[str, Any], more: Mapping[str, Any], append: bool) -> Headers:
    """`more` added to `given`, and which of all these are stamps."""
    names = dict.fromkeys([*_names(given), *_names(more)])
    return {**_joined(given, more, append), _NAMES: list(names)}


def _names(headers: Mapping[str, Any]) -> list[str]:
    told = headers.get(_NAMES)
    return list(headers) if told is None else list(told)


def _joined(old: Mapping[str, Any], new: Mapping[str, Any], append: bool) -> Headers:
    joined = dict(old)
    for name, value in new.items():
        joined[name] = [*as_signatures(old[name]), *as_signatures(value)] if append and name in old else value
    return joined


def _onto(options: Mapping[str, Any], given: Headers, append: bool) -> Headers:
    """Call options with these stamps, and other names as headers of the message."""
    names = given[_NAMES]
    stamps = {name: given[name] for name in names if name in given}
    plain = {name: value for name, value in given.items() if name != _NAMES and name not in stamps}
    known = options.get(_NAMES) or ()
    own = {name: options[name] for name in known if name in options}
    chosen = {**options, **_joined(own, stamps, append), _NAMES: list(dict.fromkeys([*known, *stamps]))}
    if plain:
        chosen["headers"] = {**(options.get("headers") or {}), **plain}
    return chosen
