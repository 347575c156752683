"""A long command is encoded in pieces, with the same result."""

import pytest

from celeriac.adapters.base.errors import StoreRejected
from celeriac.adapters.redis.client import pure_resp
from celeriac.adapters.redis.client.transport import pack


@pytest.mark.parametrize("length", [999, 1000, 1001, 2000, 2001])
def test_the_encoding_does_not_depend_on_the_length(length):
    arguments = ("ключ", b"\r\n*2\r\n", "", 12, -0.25) * length
    commands = [("MULTI",), arguments[:length], ("SET", "large", b"x" * 20_000), ("EXEC",)]
    assert pack(commands) == b"".join(map(pure_resp.pack_command, commands))


def test_a_long_command_is_in_memory_about_once():
    tracemalloc = pytest.importorskip("tracemalloc", reason="PyPy does not trace allocations")
    commands = [("MULTI",), ["LPUSH", "queue", *[b"x" * 500] * 20_000], ("EXEC",)]
    tracemalloc.start()
    try:
        size_bytes = len(pack(commands))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 1.5 * size_bytes


def test_a_long_command_with_invalid_text_is_rejected():
    with pytest.raises(StoreRejected, match="cannot be encoded"):
        pack([("MGET", *["key"] * 2000, "\ud800")])
