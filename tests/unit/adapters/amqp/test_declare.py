"""Deriving an existing queue's arguments from a PRECONDITION_FAILED error."""

from __future__ import annotations

import pytest

from celeriac.adapters.amqp.declare import DeclareQueue, correct_declaration

OURS = DeclareQueue("q", arguments={"x-queue-type": "quorum", "x-max-priority": 5})
REFUSED = "PRECONDITION_FAILED - inequivalent arg '{0}' for queue 'q' in vhost 'v': received {1} but current is {2}"


@pytest.mark.parametrize(
    ("name", "received", "current", "arguments"),
    [
        ("x-queue-type", "'quorum'", "'classic'", {"x-queue-type": "classic", "x-max-priority": 5}),
        ("x-queue-type", "the value 'quorum' of type 'longstr'", "none", {"x-max-priority": 5}),
        ("x-max-priority", "'5'", "'9'", {"x-queue-type": "quorum", "x-max-priority": 9}),
        (
            "x-message-ttl",
            "none",
            "the value '60000' of type 'signedint'",
            {"x-queue-type": "quorum", "x-max-priority": 5, "x-message-ttl": 60000},
        ),
        (
            "x-single-active-consumer",
            "none",
            "the value 'true' of type 'bool'",
            {"x-queue-type": "quorum", "x-max-priority": 5, "x-single-active-consumer": True},
        ),
        (
            "x-dead-letter-exchange",
            "none",
            "the value 'it's \n mine' of type 'longstr'",
            {"x-queue-type": "quorum", "x-max-priority": 5, "x-dead-letter-exchange": "it's \n mine"},
        ),
    ],
    ids=str,
)
def test_a_declaration_is_corrected_from_an_argument_mismatch_error(name, received, current, arguments):
    assert correct_declaration(OURS, REFUSED.format(name, received, current)) == OURS._replace(arguments=arguments)


@pytest.mark.parametrize("flag", ["durable", "auto_delete"])
def test_a_declaration_is_corrected_from_a_flag_mismatch_error(flag):
    ours = getattr(OURS, flag)
    reason = REFUSED.format(flag, f"'{str(ours).lower()}'", f"'{str(not ours).lower()}'")
    assert correct_declaration(OURS, reason) == OURS._replace(**{flag: not ours})


@pytest.mark.parametrize("reason", ["", "PRECONDITION_FAILED - something else", "inequivalent arg '' for exchange 'q'"])
def test_an_unrelated_error_gives_no_corrected_declaration(reason):
    assert correct_declaration(OURS, reason) is None
