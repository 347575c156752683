"""The pure-Python RESP encoder and parser agree with hiredis."""

from __future__ import annotations

import pytest

from celeriac.adapters.redis.client import pure_resp

hiredis = pytest.importorskip("hiredis", reason="the comparison needs hiredis, which has no build for PyPy")

NOTHING = object()
REPLIES = (
    b"+OK\r\n:-12\r\n$0\r\n\r\n$4\r\na\r\nb\r\n$-1\r\n*-1\r\n*0\r\n_\r\n-OOM no memory\r\n"
    b"*3\r\n*2\r\n:1\r\n*1\r\n$1\r\nx\r\n-ERR inner\r\n*0\r\n"
    b"%2\r\n+proto\r\n:3\r\n+modules\r\n*0\r\n>3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$2\r\nhi\r\n"
)


def parsed(module, data: bytes, piece: int) -> list[tuple[object, bool]]:
    reader = module.Reader(replyError=lambda text: ("error", text), notEnoughData=NOTHING)
    found = []
    for at in range(0, len(data), piece):
        reader.feed(data, at, min(piece, len(data) - at))
        while (reply := reader.gets()) is not NOTHING:
            found.append((reply, isinstance(reply, module.PushNotification)))
    return found


@pytest.mark.skipif(not hasattr(hiredis, "PushNotification"), reason="this hiredis is too old to be used as a parser")
@pytest.mark.parametrize("piece", [1, 2, 7, len(REPLIES)])
def test_replies_are_the_same_however_they_are_split(piece):
    expected = parsed(hiredis, REPLIES, len(REPLIES))
    assert len(expected) == 12
    assert parsed(pure_resp, REPLIES, piece) == expected


@pytest.mark.parametrize("data", [b"HTTP/1.1 400", b":many\r\n", b"$x\r\n"])
def test_other_protocols_raise_an_error(data):
    with pytest.raises(pure_resp.HiredisError, match="Protocol error"):
        parsed(pure_resp, data, len(data))


def test_commands_are_encoded_in_the_same_way():
    command = ("SET", "ключ", b"\x00\r\n", "", 12, -0.25, 1e22)
    assert pure_resp.pack_command(command) == hiredis.pack_command(command)
