"""Support for compression methods and JSON types that a program registers with kombu.

Kombu is consulted only if the program has imported it, and not for what it registers by itself.
"""

from __future__ import annotations

import sys
from datetime import datetime, time
from decimal import Decimal
from typing import Any

from celeriac import compression
from celeriac._core.wire.serialization import compression as compressions
from celeriac._core.wire.serialization import json

_KOMBU_JSON = "kombu.utils.json"
_STANDARD_CODECS = {
    "datetime": (datetime.isoformat, datetime.fromisoformat),
    "time": (time.fromisoformat,),
    "decimal": (str, Decimal),
}
"""By marker: the functions of the standard library that kombu registers. Its other codecs are its own functions."""


def _register_compression(wanted: str) -> None:
    """Register kombu's compression method for a name or MIME type, if it has one."""
    kombu: Any = sys.modules.get("kombu.compression")
    if kombu is None:
        return
    try:
        encode, content_type = kombu.get_encoder(wanted)
    except KeyError:
        return
    compression.register(encode, kombu.get_decoder(content_type), content_type, [wanted])


def _is_kombus(function: Any, marker: str | None = None) -> bool:
    is_defined_there = getattr(function, "__globals__", {}).get("__name__") == _KOMBU_JSON
    return is_defined_there or function in _STANDARD_CODECS.get(marker or "", ())


def _is_customized(kombu: Any, value: Any) -> bool:
    """Return whether the program has changed how kombu encodes a value."""
    if not _is_kombus(kombu.JSONEncoder.default):
        return True
    for cls, (marker, encode) in kombu._encoders.items():  # noqa: SLF001 - nothing public tells them
        if isinstance(value, cls):
            return not _is_kombus(encode, marker)
    return False


def _encode(value: Any) -> Any:
    """Return a value as the program has kombu encode it, or NotImplemented."""
    kombu: Any = sys.modules.get(_KOMBU_JSON)
    # Another thread may still be importing the module.
    if not hasattr(kombu, "_encoders") or not _is_customized(kombu, value):
        return NotImplemented
    try:
        return kombu.JSONEncoder().default(value)
    except TypeError:
        if _is_kombus(kombu.JSONEncoder.default):
            raise
        return NotImplemented  # the replaced method does not know the type, which Celeriac may


def _find_decoder(marker: str) -> json.Decoder | None:
    """Return the decoder that the program has registered with kombu for a marker, if any."""
    kombu: Any = sys.modules.get(_KOMBU_JSON)
    decoder = getattr(kombu, "_decoders", {}).get(marker)
    if decoder is None:
        return None
    is_default_argument = decoder in (kombu.register_type.__defaults__ or ())
    return decoder if is_default_argument or not _is_kombus(decoder, marker) else None


compressions.LOOKUP_HOOKS.append(_register_compression)
json.ENCODE_HOOKS.append(_encode)
json.DECODER_HOOKS.append(_find_decoder)
