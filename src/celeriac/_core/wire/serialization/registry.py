"""The registry of built-in and user-defined serializers, by name and by content type.

As in kombu, registration applies to the whole process. Each app's accept lists control what that app reads.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable
from typing import Any

from celeriac._core.model.errors import (
    CeleriacWarning,
    ContentDisallowed,
    DecodeError,
    EncodeError,
    ImproperlyConfigured,
)
from celeriac._core.model.ports import Serializer
from celeriac._core.wire.serialization.diagnose import describe_encode_error

SERIALIZERS: dict[str, Serializer] = {}
"""Serializers by name. Modify with `register` and `unregister`."""

BY_CONTENT_TYPE: dict[str, Serializer] = {}
"""Serializers by content type."""

ENTRY_POINTS = ("celeriac.serializers", "kombu.serializers")
"""Entry point groups for serializers. Each entry point is a tuple of the arguments of `register` after the name."""

_INSECURE = frozenset({"pickle", "yaml", "msgpack"})
"""The serializers that kombu considers insecure."""

_disabled: set[str] = set()
LOOKUP_HOOKS: list[Callable[[str], None]] = []
"""Hooks called with an unknown name or content type. Each may `register` it from another registry in the process."""
_looked_up: list[str] = []
"""Entry point groups already scanned. A scan reads every installed package, so only unknown names trigger it."""


class CustomSerializer:
    """A serializer built from a user's encoder and decoder functions."""

    def __init__(
        self,
        name: str,
        encoder: Callable[[Any], bytes | str] | None,
        decoder: Callable[[bytes], Any] | None,
        content_type: str,
        content_encoding: str,
    ) -> None:
        self.name = name
        self.content_type = content_type
        self.content_encoding = content_encoding
        self._encoder = encoder
        self._decoder = decoder

    def dumps(self, value: Any) -> bytes:
        """Serialize a value, or raise `EncodeError` naming the offending element."""
        encoder = self._encoder
        if encoder is None:
            raise EncodeError(f"serializer {self.name!r} was registered without an encoder, so it cannot encode")
        try:
            data = encoder(value)
            return data.encode("utf-8") if isinstance(data, str) else bytes(data)
        except EncodeError:
            raise
        except Exception as exc:  # user code
            raise EncodeError(describe_encode_error(value, exc, encoder, self.name)) from exc

    def loads(self, data: bytes) -> Any:
        """Deserialize a value, or raise `DecodeError`."""
        if self._decoder is None:
            raise DecodeError(f"serializer {self.name!r} was registered without a decoder, so it cannot decode")
        try:
            return self._decoder(data)
        except DecodeError:
            raise
        except Exception as exc:  # user code running on untrusted data
            raise DecodeError(f"not valid {self.name}: {type(exc).__name__}: {exc}") from exc


def add(serializer: Serializer) -> None:
    """Add a serializer object, replacing any with the same name."""
    SERIALIZERS[serializer.name] = serializer
    BY_CONTENT_TYPE[serializer.content_type] = serializer


def register(
    name: str,
    encoder: Callable[[Any], bytes | str] | None,
    decoder: Callable[[bytes], Any] | None,
    content_type: str,
    content_encoding: str = "utf-8",
) -> None:
    """Add or replace a serializer in this process. Clients and workers must both register it.

    Args:
        name: The name used in ``serializer="name"`` and ``accept_content``.
        encoder: A function that converts a value to text or bytes, or None for a read-only serializer.
        decoder: A function that converts bytes to a value, or None for a write-only serializer.
        content_type: The MIME type that identifies the serializer in messages.
        content_encoding: ``utf-8`` for text, ``binary`` for anything else.

    Raises:
        ImproperlyConfigured: The name or content type is that of JSON, which cannot be replaced.
    """
    if "json" in SERIALIZERS and (name == "json" or content_type == SERIALIZERS["json"].content_type):
        raise ImproperlyConfigured(
            f"serializer {name!r} ({content_type}): JSON is built in and cannot be replaced; use a different name and "
            "content type, or add a type to JSON with celeriac.serialization.register_type"
        )
    add(CustomSerializer(name, encoder, decoder, content_type, content_encoding))


def unregister(name: str) -> None:
    """Remove a serializer by name or content type.

    Raises:
        KeyError: There is no such serializer.
        ImproperlyConfigured: The serializer is JSON, which cannot be removed.
    """
    found = SERIALIZERS.get(name) or BY_CONTENT_TYPE[name]
    if found.name == "json":
        raise ImproperlyConfigured("JSON is built in and cannot be unregistered")
    del SERIALIZERS[found.name]
    BY_CONTENT_TYPE.pop(found.content_type, None)


def disable_insecure_serializers(allowed: Iterable[str] | None = None) -> None:
    """Disable pickle, yaml and msgpack in this process, for reading and writing, regardless of accept lists.

    Args:
        allowed: Names of serializers to leave enabled.
    """
    _disabled.update(_INSECURE - set(allowed or ()))


def enable_insecure_serializers(choices: Iterable[str] | None = None) -> None:
    """Undo `disable_insecure_serializers` for the names in `choices`, or for all serializers by default."""
    _disabled.difference_update(_INSECURE if choices is None else choices)


def find_serializer(name: str) -> Serializer | None:
    """Return the serializer with this name or content type, or None."""
    found = SERIALIZERS.get(name) or BY_CONTENT_TYPE.get(name)
    if found is None:
        _look_up(name)
        found = SERIALIZERS.get(name) or BY_CONTENT_TYPE.get(name)
    return found


def serializer_named(name: str) -> Serializer:
    """Return the serializer with this name or content type. Raises EncodeError, listing the available ones."""
    found = SERIALIZERS.get(name) or find_serializer(name)
    if found is None:
        raise EncodeError(
            f"unknown serializer {name!r}; available: {', '.join(sorted(SERIALIZERS))}{_HINTS.get(name, '')}"
        )
    if found.name in _disabled:
        raise EncodeError(f"serializer {found.name!r} is disabled in this process (disable_insecure_serializers)")
    return found


_HINTS = {
    "auth": "; call app.setup_security() first",
    "raw": "; a task message cannot be raw bytes: pass the bytes as an argument instead",
}


def known(content_type: str) -> Serializer | None:
    """Return the serializer for a content type, or None."""
    found = BY_CONTENT_TYPE.get(content_type)
    if found is None:
        _look_up(content_type)
        found = BY_CONTENT_TYPE.get(content_type)
    return found


def by_content_type(content_type: str) -> Serializer:
    """Return the serializer that reads a content type.

    Raises:
        DecodeError: There is no such serializer.
        ContentDisallowed: The serializer is disabled.
    """
    found = known(content_type)
    if found is None:
        raise DecodeError(f"no serializer reads content type {content_type[:80]!r}")
    if found.name in _disabled:
        raise ContentDisallowed(f"refused to read {found.name}: it is disabled here (disable_insecure_serializers)")
    return found


def _look_up(wanted: str) -> None:
    """Run the lookup hooks for an unknown name, and load entry points once. Explicit registrations are kept."""
    for hook in LOOKUP_HOOKS:
        hook(wanted)
    if _looked_up:
        return
    from importlib.metadata import entry_points

    for group in ENTRY_POINTS:
        for one in entry_points(group=group):
            if one.name not in SERIALIZERS:
                try:
                    register(one.name, *one.load())
                except Exception as exc:  # noqa: BLE001 - third-party code; still load the other entry points
                    text = f"serializer {one.name!r}, an entry point of {group}, could not be loaded: {exc!r}"
                    warnings.warn(text, CeleriacWarning, stacklevel=4)

    # Set this last, so that a concurrent thread also scans instead of wrongly finding nothing.
    _looked_up.extend(ENTRY_POINTS)
