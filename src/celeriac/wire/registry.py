"""The serializers of this process, by name and by content type: ours, and those that users register.

Registering is for the process, as in kombu; what an app reads is told by its accept lists.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable
from typing import Any

from celeriac.model.errors import CeleriacWarning, ContentDisallowed, DecodeError, EncodeError, ImproperlyConfigured
from celeriac.model.ports import Serializer
from celeriac.wire.culprit import blame

SERIALIZERS: dict[str, Serializer] = {}
"""By name. Change it with `register` and `unregister`."""

BY_CONTENT_TYPE: dict[str, Serializer] = {}
"""By content type."""

ENTRY_POINTS = ("celeriac.serializers", "kombu.serializers")
"""Groups of entry points whose names are serializers; each value is a tuple of what `register` takes behind the name."""

_INSECURE = frozenset({"pickle", "yaml", "msgpack"})
"""What kombu calls so."""

_disabled: set[str] = set()
OTHERS: list[Callable[[str], None]] = []
"""Each is asked for a name or content type that is not known here, and may `register` it: other registries of the
process, which a program has been told of."""
_looked_up: list[str] = []
"""Groups of entry points that were read: a look goes through all that is installed, so it is for unknown names only."""


class Registered:
    """A serializer made of two functions of the user's."""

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
        """Raises EncodeError naming the part at fault."""
        encoder = self._encoder
        if encoder is None:
            raise EncodeError(f"serializer {self.name!r} was registered without an encoder: it only reads")
        try:
            data = encoder(value)
            return data.encode("utf-8") if isinstance(data, str) else bytes(data)
        except EncodeError:
            raise
        except Exception as exc:  # code of the user
            raise EncodeError(blame(value, exc, encoder, self.name)) from exc

    def loads(self, data: bytes) -> Any:
        """Raises DecodeError."""
        if self._decoder is None:
            raise DecodeError(f"serializer {self.name!r} was registered without a decoder: it only writes")
        try:
            return self._decoder(data)
        except DecodeError:
            raise
        except Exception as exc:  # code of the user, on data of strangers
            raise DecodeError(f"not valid {self.name}: {type(exc).__name__}: {exc}") from exc


def add(serializer: Serializer) -> None:
    """Know a serializer, in place of the one that had its name."""
    SERIALIZERS[serializer.name] = serializer
    BY_CONTENT_TYPE[serializer.content_type] = serializer


def register(
    name: str,
    encoder: Callable[[Any], bytes | str] | None,
    decoder: Callable[[bytes], Any] | None,
    content_type: str,
    content_encoding: str = "utf-8",
) -> None:
    """Add a serializer to this process, or replace one: ``serializer="name"`` writes it, ``accept_content`` lists it.

    `encoder` makes text or bytes of a value, `decoder` a value of bytes; None for one direction that is not wanted.
    Text is UTF-8; name anything but text ``binary``. Clients and workers must both register it. Raises
    ImproperlyConfigured for JSON, which cannot be replaced.
    """
    if "json" in SERIALIZERS and (name == "json" or content_type == SERIALIZERS["json"].content_type):
        raise ImproperlyConfigured(
            f"serializer {name!r} ({content_type}): JSON is built in and cannot be replaced; give yours a name and a "
            "content type of its own, or teach JSON a type with celeriac.serialization.register_type"
        )
    add(Registered(name, encoder, decoder, content_type, content_encoding))


def unregister(name: str) -> None:
    """Forget a serializer, by name or content type. Raises KeyError if there is none."""
    found = SERIALIZERS.get(name) or BY_CONTENT_TYPE[name]
    if found.name == "json":
        raise ImproperlyConfigured("JSON is built in and cannot be taken away")
    del SERIALIZERS[found.name]
    BY_CONTENT_TYPE.pop(found.content_type, None)


def disable_insecure_serializers(allowed: Iterable[str] | None = None) -> None:
    """Neither write nor read pickle, yaml and msgpack in this process, whatever an accept list says, but for those
    `allowed`."""
    _disabled.update(_INSECURE - set(allowed or ()))


def enable_insecure_serializers(choices: Iterable[str] | None = None) -> None:
    """Undo `disable_insecure_serializers`, for all or for `choices`."""
    _disabled.difference_update(_INSECURE if choices is None else choices)


def find_serializer(name: str) -> Serializer | None:
    """Return the serializer with this name or content type, or None."""
    found = SERIALIZERS.get(name) or BY_CONTENT_TYPE.get(name)
    if found is None:
        _look_up(name)
        found = SERIALIZERS.get(name) or BY_CONTENT_TYPE.get(name)
    return found


def serializer_named(name: str) -> Serializer:
    """The serializer of that name or content type. Raises EncodeError naming those that exist."""
    found = SERIALIZERS.get(name) or find_serializer(name)
    if found is None:
        raise EncodeError(
            f"unknown serializer {name!r}; known are: {', '.join(sorted(SERIALIZERS))}{_HINTS.get(name, '')}"
        )
    if found.name in _disabled:
        raise EncodeError(f"serializer {found.name!r} is disabled in this process (disable_insecure_serializers)")
    return found


_HINTS = {
    "auth": "; call app.setup_security() first",
    "raw": "; a call is more than bytes: pass them as an argument, which every serializer carries",
}


def known(content_type: str) -> Serializer | None:
    """The serializer of this content type, if there is one."""
    found = BY_CONTENT_TYPE.get(content_type)
    if found is None:
        _look_up(content_type)
        found = BY_CONTENT_TYPE.get(content_type)
    return found


def by_content_type(content_type: str) -> Serializer:
    """The serializer that wrote this content type. Raises DecodeError if there is none, ContentDisallowed if it is
    disabled."""
    found = known(content_type)
    if found is None:
        raise DecodeError(f"no serializer reads content type {content_type[:80]!r}")
    if found.name in _disabled:
        raise ContentDisallowed(f"refused to read {found.name}: it is disabled here (disable_insecure_serializers)")
    return found


def _look_up(wanted: str) -> None:
    """Add what others know under this name or content type and, once, what installed distributions declare. What was
    registered by hand stays."""
    for ask in OTHERS:
        ask(wanted)
    if _looked_up:
        return
    from importlib.metadata import entry_points

    for group in ENTRY_POINTS:
        for one in entry_points(group=group):
            if one.name not in SERIALIZERS:
                try:
                    register(one.name, *one.load())
                except Exception as exc:  # noqa: BLE001 - code of another distribution; the others are still wanted
                    words = f"serializer {one.name!r}, an entry point of {group}, is left out: {exc!r}"
                    warnings.warn(words, CeleriacWarning, stacklevel=4)
    # Last: a thread that comes meanwhile looks, too, and is not told that there is none.
    _looked_up.extend(ENTRY_POINTS)
