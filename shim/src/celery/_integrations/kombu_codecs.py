"""Support for compression methods and JSON types that a program registers with kombu.

Kombu is consulted only for names that Celeriac does not know, and only if the program has imported it.
"""

from __future__ import annotations

import sys
from typing import Any

from celeriac import compression, serialization
from celeriac.wire.serialization import compression as compressions
from celeriac.wire.serialization import json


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


def _register_type(wanted: type | str) -> None:
    """Register kombu's JSON encoding for a class or type marker, if it has one."""
    kombu: Any = sys.modules.get("kombu.utils.json")
    if kombu is None:
        return
    for cls, (marker, encode) in kombu._encoders.items():  # noqa: SLF001 - nothing public tells them
        if issubclass(wanted, cls) if isinstance(wanted, type) else marker == wanted:
            decode = kombu._decoders.get(marker)  # noqa: SLF001 - as above
            serialization.register_type(wanted if isinstance(wanted, type) else cls, marker, encode, decode)
            return


compressions.LOOKUP_HOOKS.append(_register_compression)
json.LOOKUP_HOOKS.append(_register_type)
