"""Compression: Celery's names, and a bound on what unfolds."""

from __future__ import annotations

import bz2
import gzip
import importlib
import lzma
import sys
import zlib

import pytest

from celeriac._core.model.errors import DecodeError, EncodeError
from celeriac._core.wire.serialization.compression import compress, decompress, encoders, register

DATA = b"celery and celeriac " * 50
MODULES = {"zstd": "compression.zstd" if sys.version_info >= (3, 14) else "backports.zstd", "brotli": "brotli"}
METHODS = ["zlib", "bzip2", "lzma", "zstd", "brotli"]


@pytest.fixture
def method(request):
    """A method's name, if this environment has it."""
    if request.param in MODULES:
        pytest.importorskip(MODULES[request.param])
    return request.param


every_method = pytest.mark.parametrize("method", METHODS, indirect=True)


@pytest.mark.parametrize(
    ("name", "content_type", "reference"),
    [
        ("zlib", "application/x-gzip", zlib.decompress),
        ("gzip", "application/x-gzip", zlib.decompress),
        ("bzip2", "application/x-bz2", bz2.decompress),
        ("lzma", "application/x-lzma", lzma.decompress),
    ],
)
def test_each_method_writes_the_format_that_celery_reads(name, content_type, reference):
    packed, told = compress(DATA, name)
    assert told == content_type
    assert reference(packed) == DATA
    assert decompress(packed, told) == decompress(packed, name) == DATA


@pytest.mark.slow
@every_method
def test_a_compression_bomb_is_refused_at_the_size_limit(method):
    bomb, _ = compress(bytes(10_000_000), method)
    with pytest.raises(DecodeError, match="more than 1000 bytes"):
        decompress(bomb, method, bytes_max=1000)
    assert len(decompress(bomb, method)) == 10_000_000


@pytest.mark.slow
@every_method
def test_nested_compression_is_decompressed_only_once(method):
    inner, _ = compress(bytes(10_000_000), method)
    outer, told = compress(inner, method)
    assert decompress(outer, told, bytes_max=100_000) == inner


@pytest.mark.parametrize(("name", "content_type"), [("zstd", "application/zstd"), ("brotli", "application/x-brotli")])
def test_methods_of_the_extras_write_what_their_libraries_read(name, content_type):
    library = pytest.importorskip(MODULES[name])
    packed, told = compress(DATA, name)
    assert told == content_type
    assert library.decompress(packed) == DATA
    assert decompress(library.compress(DATA), told) == decompress(packed, name) == DATA


@pytest.mark.parametrize(("name", "content_type"), [("zstd", "application/zstd"), ("brotli", "application/x-brotli")])
def test_a_method_whose_library_is_absent_names_the_extra(name, content_type, monkeypatch):
    def absent(module, package=None):
        raise ModuleNotFoundError(module)

    monkeypatch.setattr(importlib, "import_module", absent)
    with pytest.raises(EncodeError, match=rf'pip install .*\[{name}\]"'):
        compress(DATA, name)
    with pytest.raises(DecodeError, match=rf'pip install .*\[{name}\]"'):
        decompress(DATA, content_type)


def test_a_registered_method_has_its_aliases_and_the_bound():
    register(lambda data: data[::-1], lambda data: data[::-1], "application/x-backwards", ["backwards", "sdrawkcab"])
    assert "application/x-backwards" in encoders()
    assert compress(b"abc", "sdrawkcab") == (b"cba", "application/x-backwards")
    assert decompress(b"cba", "application/x-backwards") == decompress(b"cba", "backwards") == b"abc"
    with pytest.raises(DecodeError, match="more than 2 bytes"):
        decompress(b"cba", "backwards", bytes_max=2)


def test_a_registered_method_that_raises_is_an_error_of_the_body():
    def fail(data):
        raise RuntimeError("out of order")

    register(fail, fail, "application/x-broken")
    with pytest.raises(EncodeError, match=r"application/x-broken.*out of order"):
        compress(b"abc", "application/x-broken")
    with pytest.raises(DecodeError, match="out of order"):
        decompress(b"abc", "application/x-broken")


@every_method
@pytest.mark.parametrize("data", [DATA, b"x", bytes(200_000)], ids=["text", "one byte", "several buffers"])
def test_data_that_decompresses_to_exactly_the_limit_is_read(method, data):
    packed, _ = compress(data, method)
    assert decompress(packed, method, bytes_max=len(data)) == data
    with pytest.raises(DecodeError, match="more than"):
        decompress(packed, method, bytes_max=len(data) - 1)


@every_method
def test_damaged_and_truncated_data_is_refused(method):
    packed, _ = compress(DATA, method)
    for damaged in (b"", b"nonsense", packed[: len(packed) // 2], b"\xff" + packed):
        with pytest.raises(DecodeError):
            decompress(damaged, method)


def test_a_real_gzip_stream_is_refused_because_celerys_gzip_is_zlib():
    with pytest.raises(DecodeError, match="not valid zlib data"):
        decompress(gzip.compress(DATA), "gzip")


def test_unknown_methods_are_named():
    with pytest.raises(EncodeError, match=r"'zipp'; available: .*bzip2.*gzip.*lzma.*zlib"):
        compress(DATA, "zipp")
    with pytest.raises(DecodeError, match="unknown compression 'zipp'"):
        decompress(DATA, "zipp")
