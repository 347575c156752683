"""Compression of message bodies. Methods are identified by MIME type (the ``compression`` header) or short name.

As in Celery, ``gzip`` and ``zlib`` both mean the zlib format; real gzip is never used.
"""

from __future__ import annotations

import importlib
import sys
import zlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol

from msgspec import Struct

from celeriac._core.model.advice.extras import install_command
from celeriac._core.model.errors import DecodeError, EncodeError, MissingDependency

DECOMPRESSED_BYTES_MAX = 32 * 1024 * 1024
"""Maximum size of a decompressed body. Without a limit, a few kilobytes could exhaust memory."""

_LZMA_MEMORY_BYTES_MAX = 128 * 1024 * 1024
"""Memory limit for the xz dictionary; the strongest standard preset needs 65 MiB."""

_ZSTD = "compression.zstd" if sys.version_info >= (3, 14) else "backports.zstd"


class _Decompressor(Protocol):
    """An incremental decompressor for one body."""

    @property
    def eof(self) -> bool:
        """Whether the end of the compressed data has been reached."""
        ...

    def decompress(self, data: bytes, length_max: int, /) -> bytes:
        """Decompress `data`, returning at most `length_max` bytes."""
        ...


class Compression(Struct, frozen=True):
    """A compression method."""

    name: str
    content_type: str
    compress: Callable[[bytes], bytes]
    new_decompressor: Callable[[], _Decompressor]
    needs: str = ""
    """The required module and the extra that installs it, separated by a space. Empty if none is needed."""


class _BrotliStream:
    """A Brotli decompressor with an output limit, like those in the standard library."""

    def __init__(self) -> None:
        self._inner = importlib.import_module("brotli").Decompressor()
        self.eof = False

    def decompress(self, data: bytes, length_max: int, /) -> bytes:
        parts: list[bytes] = []
        size = 0
        while size < length_max:
            # The library's limit is approximate: it stops at the next full buffer.
            part = self._inner.process(data, output_buffer_limit=length_max - size)
            data = b""
            parts.append(part)
            size += len(part)
            self.eof = self._inner.is_finished()
            if self.eof or not part:
                break
        return b"".join(parts)


class _OneShotDecompressor:
    """An adapter for a registered function that decompresses everything at once."""

    def __init__(self, decode: Callable[[bytes], bytes]) -> None:
        self._decode = decode
        self.eof = True

    def decompress(self, data: bytes, length_max: int, /) -> bytes:
        del length_max  # the caller checks the size of the output
        return self._decode(data)


def _call(module: str, name: str, *args: Any) -> Any:
    """Import a module lazily and call one of its functions. Some Python builds lack bz2 or lzma."""
    return getattr(importlib.import_module(module), name)(*args)


def _new_lzma_decompressor() -> _Decompressor:
    import lzma

    return lzma.LZMADecompressor(format=lzma.FORMAT_AUTO, memlimit=_LZMA_MEMORY_BYTES_MAX)


_COMPRESSIONS: dict[str, Compression] = {}
"""Compression methods by MIME type."""
_ALIASES: dict[str, str] = {}
"""Short name to MIME type."""
LOOKUP_HOOKS: list[Callable[[str], None]] = []
"""Hooks called with an unknown name or MIME type. Each may `register` it from another registry in the process."""


def _add(compression: Compression, aliases: Sequence[str]) -> None:
    _COMPRESSIONS[compression.content_type] = compression
    _ALIASES.update(dict.fromkeys(aliases, compression.content_type))


_add(Compression("zlib", "application/x-gzip", zlib.compress, zlib.decompressobj), ("gzip", "zlib"))
_add(
    Compression(
        "bzip2", "application/x-bz2", partial(_call, "bz2", "compress"), partial(_call, "bz2", "BZ2Decompressor")
    ),
    ("bzip2", "bzip"),
)
_add(
    Compression(
        "lzma",
        "application/x-lzma",
        partial(_call, "lzma", "compress"),
        _new_lzma_decompressor,
    ),
    ("lzma", "xz"),
)
_add(
    Compression(
        "zstd",
        "application/zstd",
        partial(_call, _ZSTD, "compress"),
        partial(_call, _ZSTD, "ZstdDecompressor"),
        f"{_ZSTD} zstd",
    ),
    ("zstd", "zstandard"),
)
_add(
    Compression("brotli", "application/x-brotli", partial(_call, "brotli", "compress"), _BrotliStream, "brotli brotli"),
    ("brotli",),
)


def register(
    encoder: Callable[[bytes], bytes],
    decoder: Callable[[bytes], bytes],
    content_type: str,
    aliases: Sequence[str] | None = None,
) -> None:
    """Add or replace a compression method in this process. Clients and workers must both register it.

    Args:
        encoder: A function that compresses bytes.
        decoder: A function that decompresses bytes. The size of its output is checked only after it returns, so it
            should protect itself against decompression bombs.
        content_type: The MIME type that identifies the method in messages.
        aliases: Short names for use with ``compression=``.
    """
    names = (aliases,) if isinstance(aliases, str) else tuple(aliases or ())
    name = names[0] if names else content_type
    _add(Compression(name, content_type, encoder, partial(_OneShotDecompressor, decoder)), names)


def encoders() -> list[str]:
    """Return the MIME types of all methods, including those whose library is not installed."""
    return list(_COMPRESSIONS)


def _find_method(method: str) -> Compression | None:
    if _ALIASES.get(method, method) not in _COMPRESSIONS:
        for hook in LOOKUP_HOOKS:
            hook(method)
    return _COMPRESSIONS.get(_ALIASES.get(method, method))


def _require_library(method: Compression, error: type[EncodeError | DecodeError]) -> None:
    """Raise `error` if the method's library is not installed."""
    if not method.needs:
        return
    module, extra = method.needs.split()
    try:
        importlib.import_module(module)
    except ImportError:
        cause = MissingDependency(f"compression {method.name!r} needs the module {module}", install_command(extra))
        raise error(str(cause)) from cause


def get_compression(method: str) -> Compression:
    """Return the compression method with this name or MIME type.

    Raises:
        EncodeError: The method is unknown or its library is not installed.
    """
    found = _find_method(method)
    if found is None:
        raise EncodeError(f"unknown compression {method!r}; available: {', '.join(sorted(_ALIASES))}")
    _require_library(found, EncodeError)
    return found


def compress(data: bytes, method: str) -> tuple[bytes, str]:
    """Compress data and return it with the MIME type for the ``compression`` header.

    Raises:
        EncodeError: The method is unknown, is not installed, or failed, or no reader would decompress that much.
    """
    if len(data) > DECOMPRESSED_BYTES_MAX:
        raise EncodeError(
            f"compression: {len(data)} bytes exceed the {DECOMPRESSED_BYTES_MAX} that a reader decompresses; "
            "turn compression off, and set task_blob_store for bodies of this size"
        )
    found = get_compression(method)
    try:
        return found.compress(data), found.content_type
    except Exception as exc:  # registered methods are user code
        raise EncodeError(f"compression {found.name!r} failed: {type(exc).__name__}: {exc}") from exc


def decompress(data: bytes, method: str, bytes_max: int | None = None) -> bytes:
    """Decompress data to at most `bytes_max` bytes (by default `DECOMPRESSED_BYTES_MAX`).

    Raises:
        DecodeError: The method is unavailable, the data is corrupt, or the output is too large.
    """
    if bytes_max is None:
        bytes_max = DECOMPRESSED_BYTES_MAX

    found = _find_method(method)
    if found is None:
        raise DecodeError(f"unknown compression {method[:60]!r} in header 'compression'")
    _require_library(found, DecodeError)

    try:
        decompressor = found.new_decompressor()
        # One byte more tells output that is too large from output of exactly the limit.
        plain = decompressor.decompress(data, bytes_max + 1)
    except Exception as exc:  # each library has its own errors, and registered methods are user code
        raise DecodeError(f"body is not valid {found.name} data: {exc}") from exc

    if len(plain) > bytes_max:
        raise DecodeError(f"body decompresses to more than {bytes_max} bytes")
    if not decompressor.eof:
        raise DecodeError(f"body is truncated: its {found.name} data is incomplete")
    return plain
