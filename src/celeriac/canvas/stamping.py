"""Stamps: headers that all messages of a workflow carry, so that its tasks can be found or revoked by them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from celeriac._core.model.workflows.canvas import Chain, Chord, Expression, Group, Leaf, as_signatures, parts_of

if TYPE_CHECKING:
    from celeriac.canvas.signature import Signature

_NAMES = "stamped_headers"
"""The key that lists which headers are stamps. Without it, all are. Unlisted ones become plain message headers."""

Headers = dict[str, Any]


class StampingVisitor(ABC):
    """Base class of visitors that choose the stamps for parts of a workflow: ``workflow.stamp(visitor=MyVisitor())``.

    Each method receives a part of the workflow and, as keyword arguments, the stamps collected so far. It returns the
    stamps to add, such as ``{"tenant": "acme"}``, or None. If the returned dictionary has a ``stamped_headers`` list,
    only the names in it become stamps; the others become plain message headers.
    """

    @abstractmethod
    def on_signature(self, sig: Signature[Any], **headers: Any) -> Headers | None:
        """Return the stamps for a single task."""

    def on_group_start(self, group: Signature[Any], **headers: Any) -> Headers | None:
        """Return the stamps for all members of a group. Called before the members are visited."""
        return {}

    def on_group_end(self, group: Signature[Any], **headers: Any) -> None:
        """Handle the end of a group. Called after its members have been visited."""

    def on_chain_start(self, chain: Signature[Any], **headers: Any) -> Headers | None:
        """Return the stamps for all steps of a chain. Called before the steps are visited."""
        return {}

    def on_chain_end(self, chain: Signature[Any], **headers: Any) -> None:
        """Handle the end of a chain. Called after its steps have been visited."""

    def on_chord_header_start(self, sig: Signature[Any], **header: Any) -> Headers | None:
        """Return the stamps for a whole chord. Called before its header is visited; defaults to `on_group_start`."""
        expression = sig.expression
        assert isinstance(expression, Chord)
        return self.on_group_start(sig.of(expression.header, sig.app), **header)

    def on_chord_header_end(self, sig: Signature[Any], **header: Any) -> None:
        """Handle the end of a chord's header. Defaults to `on_group_end`."""
        expression = sig.expression
        assert isinstance(expression, Chord)
        self.on_group_end(sig.of(expression.header, sig.app), **header)

    def on_chord_body(self, sig: Signature[Any], **header: Any) -> Headers | None:
        """Return the stamps for the body of a chord."""
        return {}

    def on_callback(self, callback: Signature[Any], **header: Any) -> Headers | None:
        """Return the stamps for a success callback."""
        return {}

    def on_errback(self, errback: Signature[Any], **header: Any) -> Headers | None:
        """Return the stamps for an error callback."""
        return {}


def stamp_expression(
    expression: Expression,
    to_signature: Callable[[Expression], Signature[Any]],
    visitor: StampingVisitor | None,
    append: bool,
    given: Headers,
) -> Expression:
    """Return the expression with stamps added to all its tasks and their callbacks.

    Args:
        expression: The workflow to stamp.
        to_signature: Converts an expression to the signature that the visitor receives.
        visitor: Adds stamps for each part. The body of a chord is stamped only if there is a visitor.
        append: Collect repeated values of a stamp in a list, instead of keeping the last one.
        given: The stamps for all tasks.
    """
    return _Stamper(to_signature, visitor, append).stamp(expression, _add_stamps(given, {}, append))


class _NullVisitor(StampingVisitor):
    """A visitor that adds no stamps."""

    def on_signature(self, sig: Signature[Any], **headers: Any) -> Headers | None:
        return None


class _Stamper:
    """One stamping pass over a workflow, which is a tree of expressions with a `Leaf` for each task.

    In its methods, `given` has the headers that were collected on the way down to an expression, with the names of the
    stamps among them: ``{"tenant": "acme", "stamped_headers": ["tenant"]}``.
    """

    def __init__(
        self, to_signature: Callable[[Expression], Signature[Any]], visitor: StampingVisitor | None, append: bool
    ) -> None:
        self._to_signature = to_signature
        self._visitor = _NullVisitor() if visitor is None else visitor
        self._with_bodies = visitor is not None
        self._append = append

    def stamp(self, expression: Expression, given: Headers) -> Expression:
        visitor = self._visitor
        if isinstance(expression, Leaf):
            links = tuple(self._stamp_callback(link, given, visitor.on_callback) for link in expression.links)
            errlinks = tuple(self._stamp_callback(link, given, visitor.on_errback) for link in expression.errlinks)
            expression, given = self._visit(
                replace(expression, links=links, errlinks=errlinks), given, visitor.on_signature
            )
            stamped: Expression = replace(expression, options=_stamp_options(expression.options, given, self._append))
            return stamped

        if isinstance(expression, Chord):
            return self._chord(expression, given)

        is_chain = isinstance(expression, Chain)
        start = visitor.on_chain_start if is_chain else visitor.on_group_start
        expression, given = self._visit(expression, given, start)
        parts = tuple(self.stamp(part, given) for part in parts_of(expression))
        end = visitor.on_chain_end if is_chain else visitor.on_group_end
        end(self._to_signature(expression), **given)
        return replace(expression, steps=parts) if isinstance(expression, Chain) else replace(expression, members=parts)

    def _chord(self, expression: Chord, given: Headers) -> Expression:
        visitor = self._visitor
        _, given = self._visit(expression, given, visitor.on_chord_header_start)
        header = Group(
            tuple(self.stamp(member, given) for member in expression.header.members), expression.header.options
        )
        expression = replace(expression, header=header)
        visitor.on_chord_header_end(self._to_signature(expression), **given)
        if not self._with_bodies:
            return expression
        _, given = self._visit(expression, given, visitor.on_chord_body)
        return replace(expression, body=self.stamp(expression.body, given))

    def _stamp_callback(
        self, expression: Expression, given: Headers, hook: Callable[..., Headers | None]
    ) -> Expression:
        expression, given = self._visit(expression, given, hook)
        return self.stamp(expression, given)

    def _visit(self, expression: Any, given: Headers, hook: Callable[..., Headers | None]) -> tuple[Any, Headers]:
        """Call a visitor method. Return the expression, which the visitor may have changed, and its stamps."""
        sig = self._to_signature(expression)
        added = hook(sig, **given)
        return sig.expression, _add_stamps(given, added or {}, self._append)


def _add_stamps(given: Mapping[str, Any], more: Mapping[str, Any], append: bool) -> Headers:
    """Merge `more` into `given`, and update the list of names that are stamps."""
    names = dict.fromkeys([*_stamp_names(given), *_stamp_names(more)])
    return {**_merge_headers(given, more, append), _NAMES: list(names)}


def _stamp_names(headers: Mapping[str, Any]) -> list[str]:
    listed = headers.get(_NAMES)
    return list(headers) if listed is None else list(listed)


def _merge_headers(old: Mapping[str, Any], new: Mapping[str, Any], append: bool) -> Headers:
    joined = dict(old)
    for name, value in new.items():
        # The values are no signatures. `as_signatures` only turns None, one value or a list into a tuple.
        joined[name] = [*as_signatures(old[name]), *as_signatures(value)] if append and name in old else value
    return joined


def _stamp_options(options: Mapping[str, Any], given: Headers, append: bool) -> Headers:
    """Return call options with the stamps in `given` added, and its other entries added as message headers."""
    names = given[_NAMES]
    stamps = {name: given[name] for name in names if name in given}
    plain = {name: value for name, value in given.items() if name != _NAMES and name not in stamps}
    known = options.get(_NAMES) or ()
    own = {name: options[name] for name in known if name in options}
    chosen = {**options, **_merge_headers(own, stamps, append), _NAMES: list(dict.fromkeys([*known, *stamps]))}
    if plain:
        chosen["headers"] = {**(options.get("headers") or {}), **plain}
    return chosen
