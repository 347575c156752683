"""Support for the serializers that a program registers with kombu. It is imported with ``kombu.serialization``.

Celeriac does not use kombu's registry, so each registration is copied into Celeriac's tables of serializers. As in
kombu, a name selects an encoder, and a content type selects a decoder. kombu itself registers functions for JSON,
msgpack, pickle and YAML. Those are not copied: Celeriac's built-in serializers stay in use, unless the program has
registered another function in their place.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from kombu.serialization import registry

from celeriac._core.model.ports import Serializer
from celeriac._core.wire.serialization.registry import BY_CONTENT_TYPE, SERIALIZERS, CustomSerializer
from celeriac._core.wire.serialization.serializers import JSON, MsgpackSerializer, PickleSerializer, YamlSerializer

_BUILT_IN = {one.name: one for one in (JSON, MsgpackSerializer(), PickleSerializer(), YamlSerializer())}
_BUILT_IN_TYPES = {one.content_type: one for one in _BUILT_IN.values()}


class _Overlay:
    """The changes that this module has made to one of Celeriac's tables of serializers.

    It remembers each entry that it overwrites, so that the entry comes back when the program unregisters its own.
    """

    def __init__(self, table: dict[str, Serializer]) -> None:
        self._table = table
        self._hidden: dict[str, Serializer | None] = {}
        """For each key that `show` has set, the entry that the table had before, or None if it had none."""

    def show(self, entries: Mapping[str, Serializer]) -> None:
        """Put `entries` into the table, and undo the entries of earlier calls that are not among them."""
        for key in self._hidden.keys() - entries.keys():
            hidden = self._hidden.pop(key)
            if hidden is None:
                self._table.pop(key, None)
            else:
                self._table[key] = hidden
        for key, serializer in entries.items():
            self._hidden.setdefault(key, self._table.get(key))
            self._table[key] = serializer


class _WatchedTable(dict[str, Any]):
    """A table of kombu's registry that copies the registrations to Celeriac after each change.

    Wrapping the registry's method `register` would miss calls, because programs already hold the bound method.
    """

    def __setitem__(self, key: str, value: Any) -> None:
        super().__setitem__(key, value)
        _copy_registrations()

    def pop(self, *args: Any) -> Any:
        value = super().pop(*args)
        _copy_registrations()
        return value


def _is_kombus(function: Callable[..., Any] | None) -> bool:
    """Return whether this is a function that kombu registers itself."""
    module = getattr(function, "__module__", None) or ""
    return module.partition(".")[0] == "kombu" or (
        module == "yaml" and getattr(function, "__name__", "").startswith("safe_")
    )


def _own_decoder(content_type: str) -> Callable[[Any], Any] | None:
    """Return the decoder that the program has registered for a content type, or None."""
    decoder = registry._decoders.get(content_type)  # noqa: SLF001 - nothing public tells it
    return None if content_type in _BUILT_IN_TYPES and _is_kombus(decoder) else decoder


def _own_encoder(name: str) -> Callable[[Any], Any] | None:
    """Return the encoder that the program has registered under a name, or None."""
    codec = registry._encoders.get(name)  # noqa: SLF001 - as above
    if codec is None:
        return None
    is_usual = name in _BUILT_IN and codec.content_type == _BUILT_IN[name].content_type and _is_kombus(codec.encoder)
    return None if is_usual else codec.encoder


def _serializer(name: str, content_type: str) -> Serializer:
    """Return a serializer with the program's functions, and a built-in one in place of each that is missing."""
    built_in = _BUILT_IN_TYPES.get(content_type)
    codec = registry._encoders.get(name) or built_in  # noqa: SLF001 - as above
    encoding = "binary" if codec is None else codec.content_encoding
    encoder = _own_encoder(name) or getattr(built_in, "dumps", None)
    decoder = _own_decoder(content_type)
    if decoder is None:
        return CustomSerializer(name, encoder, getattr(built_in, "loads", None), content_type, encoding)

    def decode(data: bytes) -> Any:
        return decoder(data if encoding == "binary" else data.decode(encoding))

    return CustomSerializer(name, encoder, decode, content_type, encoding)


def _copy_registrations() -> None:
    """Bring Celeriac's two tables, by name and by content type, up to date with kombu's registry."""
    by_name = {
        name: _serializer(name, content_type)
        for name, content_type in registry.name_to_type.items()
        if name not in _BUILT_IN or _own_encoder(name) is not None
    }
    by_content_type = {
        content_type: _serializer(name, content_type)
        for content_type, name in registry.type_to_name.items()
        if _own_decoder(content_type) is not None
    }
    _names.show(by_name)
    _content_types.show(by_content_type)


_names = _Overlay(SERIALIZERS)
_content_types = _Overlay(BY_CONTENT_TYPE)
for _table in ("_encoders", "_decoders", "name_to_type"):
    setattr(registry, _table, _WatchedTable(getattr(registry, _table)))
_copy_registrations()
