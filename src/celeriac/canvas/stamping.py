"""Stamps: headers that all messages of a workflow carry, so that its tasks can be found or revoked by them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from celeriac._core.model.canvas import as_signatures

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
        return self.on_group_start(sig.parts()[0], **header)

    def on_chord_header_end(self, sig: Signature[Any], **header: Any) -> None:
        """Handle the end of a chord's header. Defaults to `on_group_end`."""
        self.on_group_end(sig.parts()[0], **header)

    def on_chord_body(self, sig: Signature[Any], **header: Any) -> Headers | None:
        """Return the stamps for the body of a chord."""
        return {}

    def on_callback(self, callback: Signature[Any], **header: Any) -> Headers | None:
        """Return the stamps for a success callback."""
        return {}

    def on_errback(self, errback: Signature[Any], **header: Any) -> Headers | None:
        """Return the stamps for an error callback."""
        return {}


class _NullVisitor(StampingVisitor):
    """A visitor that adds no stamps."""

    def on_signature(self, sig: Signature[Any], **headers: Any) -> Headers | None:
        return None


class Stamper:
    """Adds stamps to the tasks of a workflow and to their callbacks, in place.

    Args:
        visitor: Adds stamps for each part. The body of a chord is stamped only if there is a visitor.
        append: Collect repeated values of a stamp in a list, instead of keeping the last one.
    """

    def __init__(self, visitor: StampingVisitor | None, append: bool) -> None:
        self._visitor = _NullVisitor() if visitor is None else visitor
        self._with_bodies = visitor is not None
        self._append = append

    def stamp(self, sig: Signature[Any], given: Headers) -> None:
        """Stamp a signature and all that it holds with `given`, and with what the visitor adds."""
        visitor = self._visitor
        given = _add_stamps(given, {}, self._append)
        primitive = sig._primitive  # noqa: SLF001 - this implements `Signature.stamp`
        if primitive == "chord":
            self._stamp_chord(sig, given)
        elif primitive:
            is_chain = primitive == "chain"
            given = self._visit(sig, given, visitor.on_chain_start if is_chain else visitor.on_group_start)
            self.stamp_callbacks(sig, given)
            for part in sig.parts():
                self.stamp(part, given)
            end = visitor.on_chain_end if is_chain else visitor.on_group_end
            end(sig, **given)
        else:
            self.stamp_callbacks(sig, given)
            given = self._visit(sig, given, visitor.on_signature)
            sig.options.update(_stamp_options(sig.options, given, self._append))

    def stamp_callbacks(self, sig: Signature[Any], given: Headers) -> None:
        """Stamp the callbacks and error callbacks in the signature's own options."""
        for option, hook in (("link", self._visitor.on_callback), ("link_error", self._visitor.on_errback)):
            for callback in sig.callbacks(option):
                self.stamp(callback, self._visit(callback, given, hook))

    def _stamp_chord(self, sig: Signature[Any], given: Headers) -> None:
        visitor = self._visitor
        given = self._visit(sig, given, visitor.on_chord_header_start)
        self.stamp_callbacks(sig, given)
        header, *bodies = sig.parts()
        self.stamp_callbacks(header, given)
        for member in header.parts():
            self.stamp(member, given)
        visitor.on_chord_header_end(sig, **given)
        if self._with_bodies and bodies:
            given = self._visit(sig, given, visitor.on_chord_body)
            self.stamp(bodies[0], given)

    def _visit(self, sig: Signature[Any], given: Headers, hook: Callable[..., Headers | None]) -> Headers:
        """Call a visitor method, and return the stamps with those that it adds."""
        return _add_stamps(given, hook(sig, **given) or {}, self._append)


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
