from __future__ import annotations

import pytest

from celeriac._core.model.errors import DecodeError
from celeriac._core.model.message import Record
from celeriac._core.wire.ipc import FrameReader, ReadyFrame, RecordFrame, pack

FRAMES = [ReadyFrame(1), RecordFrame(Record("id", "STARTED", b"x" * 300)), ReadyFrame(2)]
STREAM = b"".join(map(pack, FRAMES))


@pytest.mark.parametrize("size", [1, 3, 8, 9, 20, 100, len(STREAM)])
def test_frames_are_read_wherever_the_stream_is_cut(size):
    reader = FrameReader(from_child=True)
    assert [frame for at in range(0, len(STREAM), size) for frame in reader.feed(STREAM[at : at + size])] == FRAMES


def test_the_rest_of_a_large_frame_is_asked_for_at_once():
    reader, data = FrameReader(from_child=True), pack(RecordFrame(Record("id", "STARTED", bytes(500_000))))
    usual = reader.wanted
    assert reader.feed(data[:usual]) == []
    assert reader.wanted == len(data) - usual
    assert len(reader.feed(data[usual:])) == 1
    assert reader.wanted == usual


def test_nothing_is_read_after_foreign_data():
    reader = FrameReader(from_child=True)
    for data in (b"written by a task", STREAM):
        with pytest.raises(DecodeError, match="unexpected data"):
            reader.feed(data)
