"""Ids are keys of stores, which keep text alone."""

from __future__ import annotations

import pytest

from celeriac._core.model.errors import DecodeError
from celeriac._core.model.message import Message
from celeriac._core.wire.protocol2 import decode_head


def test_an_id_with_a_lone_surrogate_is_refused() -> None:
    headers = b'{"task": "t", "id": "\\ud800"}'
    with pytest.raises(DecodeError, match="id"):
        decode_head(Message("m", "t", "q", headers, b"[[], {}, {}]"))
