"""A copy drops as few headers as necessary to fit in a frame."""

from __future__ import annotations

from celeriac.adapters.amqp.client.publisher import Outgoing
from celeriac.adapters.amqp.codec.fields import encode_table
from celeriac.adapters.amqp.codec.properties import Properties, decode_properties, encode_properties
from celeriac.adapters.amqp.codec.publishing import publish_frames
from celeriac.adapters.amqp.header_limit import CONTENT_HEAD, fit_headers

NEEDED = {"id": "i" * 36, "task": "shop.total", "x-celeriac-reason": "r" * 200}


def copy_with(**headers: object) -> Outgoing:
    return Outgoing("", "q", encode_properties(Properties(headers=encode_table({**NEEDED, **headers}))), b"body")


def headers_within(copy: Outgoing, frame_max: int) -> dict[str, object]:
    fitted = fit_headers(copy, frame_max)
    assert publish_frames(1, "", "q", fitted.properties, fitted.body, frame_max).endswith(b"body\xce")
    return dict(decode_properties(CONTENT_HEAD + fitted.properties)[1].table())


def test_the_largest_header_is_dropped_only_when_the_limit_is_exceeded() -> None:
    copy = copy_with(large="x" * 5000, small="y")
    just_bytes = len(copy.properties) + 20
    assert "large" in headers_within(copy, just_bytes)
    assert headers_within(copy, just_bytes - 1) == {**NEEDED, "small": "y"}


def test_required_task_headers_are_kept_when_many_small_headers_are_dropped() -> None:
    copy = copy_with(**{f"h{number}": "x" for number in range(1000)})
    assert headers_within(copy, 4096).items() >= NEEDED.items()
