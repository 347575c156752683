"""How AMQP reply codes map to exceptions."""

from __future__ import annotations

import pytest

from celeriac.adapters.amqp.client.errors import ChannelRefused, connection_error, copy_error, error_from_reply
from celeriac.adapters.base.errors import StoreMisconfigured, StoreRejected, StoreUnavailable

WHERE = "RabbitMQ at box:5672"


@pytest.mark.parametrize(
    ("code", "reason", "kind"),
    [
        (311, "CONTENT_TOO_LARGE", StoreRejected),
        (320, "CONNECTION_FORCED - broker forced connection closure with reason 'shutdown'", StoreUnavailable),
        (403, "ACCESS_REFUSED - access to queue 'q' in vhost '/' refused for user 'u'", StoreMisconfigured),
        (404, "NOT_FOUND - no queue 'q' in vhost '/'", StoreRejected),
        (
            404,
            "NOT_FOUND - home node 'a@b' of durable queue 'q' in vhost '/' is down or inaccessible",
            StoreUnavailable,
        ),
        (405, "RESOURCE_LOCKED - cannot obtain exclusive access to locked queue 'q'", StoreRejected),
        (406, "PRECONDITION_FAILED - inequivalent arg 'durable' for queue 'q' in vhost '/'", StoreRejected),
        (406, "PRECONDITION_FAILED - delivery acknowledgement on channel 1 timed out", StoreUnavailable),
        (406, "PRECONDITION_FAILED - message size 200 is larger than configured max size 100", StoreRejected),
        (501, "FRAME_ERROR", StoreUnavailable),
        (504, "CHANNEL_ERROR - expected 'channel.open'", StoreUnavailable),
        (506, "RESOURCE_ERROR", StoreUnavailable),
        (530, "NOT_ALLOWED - vhost v not found", StoreMisconfigured),
        (530, "NOT_ALLOWED - access to vhost '/' refused: connection limit (1) is reached", StoreUnavailable),
        (540, "NOT_IMPLEMENTED", StoreMisconfigured),
        (541, "INTERNAL_ERROR", StoreUnavailable),
        (999, "SOMETHING_NEW", StoreRejected),
    ],
)
def test_a_reply_code_maps_to_its_exception_class(code: int, reason: str, kind: type[Exception]) -> None:
    error = error_from_reply(code, reason, WHERE)

    assert isinstance(error, kind)
    assert WHERE in str(error)
    assert f"{code} {reason}" in str(error)


def test_a_refusal_carries_code_and_reason() -> None:
    error = error_from_reply(404, "NOT_FOUND - no queue 'q'", WHERE)

    assert isinstance(error, ChannelRefused)
    assert (error.code, error.reason) == (404, "NOT_FOUND - no queue 'q'")


@pytest.mark.parametrize(
    "known",
    [
        error_from_reply(404, "NOT_FOUND", WHERE),
        error_from_reply(403, "ACCESS_REFUSED", WHERE),
        connection_error("gone", maybe_done=True),
    ],
)
def test_copy_error_returns_an_equal_but_distinct_exception(
    known: StoreUnavailable | StoreRejected | StoreMisconfigured,
) -> None:
    copy = copy_error(known)

    assert copy is not known
    assert (type(copy), str(copy)) == (type(known), str(known))
    assert getattr(copy, "code", None) == getattr(known, "code", None)
    assert getattr(copy, "maybe_done", None) == getattr(known, "maybe_done", None)
